"""An agent and its balancer in a temporary directory, on loopback."""

import json
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self

Process = subprocess.Popen[bytes]


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def until(holds: Callable[[], object], pause: float = 0.05) -> None:
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except OSError:
            pass
        time.sleep(pause)
    raise TimeoutError("the agent or its balancer has not followed within 300 s")


def processor_seconds(process: Process) -> float:
    """Reads the process's own clock, whose id is that of clock_getcpuclockid(3)."""
    return time.clock_gettime((~process.pid << 3) | 2)


def megabytes(process: Process) -> float:
    return int(Path(f"/proc/{process.pid}/status").read_text().split("VmRSS:")[1].split()[0]) * 1024 / 1e6


def shares(seconds: float, *processes: Process) -> list[float]:
    """The percentage of a core that each process uses during this time."""
    before = [processor_seconds(process) for process in processes]
    time.sleep(seconds)
    return [100 * (processor_seconds(process) - start) / seconds for process, start in zip(processes, before)]


class Stage:
    def __init__(self, program: Path) -> None:
        self.program = str(program)
        self.folder = tempfile.TemporaryDirectory()
        self.dir = Path(self.folder.name)
        self.processes: list[Process] = []
        self.backend_port = free_port()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        self.folder.cleanup()

    def spawn(self, *words: str) -> Process:
        with (self.dir / "log").open("a") as log:
            self.processes.append(subprocess.Popen(words, cwd=self.dir, stdout=log, stderr=log))
        return self.processes[-1]

    def run(self, *words: str) -> None:
        subprocess.run([self.program, *words], cwd=self.dir, check=True, capture_output=True)

    def order(self, *words: str) -> None:
        self.run("--socket", "agent.sock", *words)

    def start_agent(self, table: str) -> Process:
        self.run("ca", "init", "edge")
        self.run("node", "issue", "lb", "--out", "lb")
        tls = "".join(f'tls.{file} = "lb/{file}.pem"\n' for file in ["ca", "cert", "key"])
        cluster = f'[cluster]\nenabled = true\nbind-address = "127.0.0.1"\nbind-port = 0\n{tls}'
        (self.dir / "agent.toml").write_text(f'{cluster}[agent]\nsocket = "agent.sock"\nready-file = "ready"\n{table}')
        agent = self.spawn(self.program, "agent", "--config", "agent.toml")
        until((self.dir / "ready").exists)
        self.order("export")  # waits until the node is synced
        return agent

    def address(self, number: int) -> str:
        return f"127.1.{number // 250}.{number % 250 + 1}:{self.backend_port}"

    def list_backends(self, count: int, pool_size: int) -> None:
        """Lists b0, b1, … in the pools p0, p1, …, with one request each."""
        with socket.socket(socket.AF_UNIX) as agent:
            agent.connect(str(self.dir / "agent.sock"))
            lines = agent.makefile("rw")
            for number in range(count):
                entry = {"backend": f"b{number}", "pool": f"p{number // pool_size}", "address": self.address(number)}
                print(json.dumps({"command": "add-backend", **entry}), file=lines, flush=True)
                assert json.loads(lines.readline())["ok"]
