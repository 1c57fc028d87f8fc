"""Test hosts: each has its own files, processes and systemd, on a network without a route to anywhere else."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
FOLDER = "/srv/test-host"  # where commands run
LIMIT = 120  # seconds, for each command and each wait
FILLER_SIZE = 16 << 20  # bytes


class Failed(Exception):
    pass


def expect(holds: object, what: str) -> None:
    if not holds:
        raise Failed(f"expected: {what}")


def until(what: str, holds: Callable[[], object], limit: float = LIMIT) -> None:
    """Waits for a condition. A command that fails counts as "not yet"."""
    end = time.monotonic() + limit
    while True:
        try:
            return expect(holds(), what)
        except Failed:
            if time.monotonic() > end:
                raise
        time.sleep(0.3)


def run(*command: str | Path, code: int = 0) -> str:
    """Returns the standard output; with the standard error if the command is expected to fail."""
    ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if ran.returncode != code:
        raise Failed(f"exit code {ran.returncode} instead of {code}: {command[-1]}\n{ran.stdout}{ran.stderr}")
    return ran.stdout + (ran.stderr if code else "")


def isolated(*command: str | Path) -> int:
    """Runs a command in new namespaces, so that its mounts, links and processes end with it.

    The command gets two more arguments: an empty folder, and a control group below the caller's.
    """
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    hierarchy = next((mount[1] for mount in mounts if mount[2] == "cgroup2"), None)
    if os.geteuid() != 0 or hierarchy is None:
        sys.exit("the test hosts need root, and a mounted cgroup2 file system")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    own = Path("/proc/self/cgroup").read_text().split("0::")[1].strip()
    group = Path(tempfile.mkdtemp(prefix="phalanx-try-", dir=hierarchy + own))
    with tempfile.TemporaryDirectory(prefix="phalanx-try-") as home:
        try:
            return subprocess.call(["unshare", "--net", "--pid", "--kill-child", "--mount-proc", *command, home, group])
        finally:
            remove_group(group)


def remove_group(group: Path) -> None:
    until("the hosts' processes end", lambda: "populated 0" in (group / "cgroup.events").read_text())
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)


class Host:
    def __init__(self, name: str, address: str, home: Path, group: Path) -> None:
        self.name, self.address, self.folder, self.group = name, address, home / name, group / name
        self.init = 0
        self.port = 80  # of its balancer
        self.folder.mkdir()
        run("mount", "-t", "tmpfs", "tmpfs", self.folder)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", "name", name, "up", "master", "switch", "type", "veth", "peer", "eth0", "netns", name)
        run("ip", "-n", name, "address", "add", f"{address}/8", "dev", "eth0")
        for link in "lo", "eth0":
            run("ip", "-n", name, "link", "set", link, "up")

    def boot(self) -> None:
        self.group.mkdir()
        script = 'echo $$ >"$0/cgroup.procs" && exec unshare --cgroup --mount --uts --ipc "$@"'
        enter = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--pid", "--kill-child", "sh", "-c", script]
        self.parent = subprocess.Popen([*enter, self.group, HERE / "boot", self.folder, ROOT], stdin=subprocess.DEVNULL)
        # Only systemd makes this group, so no command can enter the host before its root is the overlay.
        scope = self.group / "init.scope/cgroup.procs"
        until(f"{self.name} boots", lambda: self.parent.poll() is not None or (scope.exists() and scope.read_text()))
        expect(self.parent.poll() is None, f"systemd runs on {self.name}")
        self.init = int(run("pgrep", "--parent", str(self.parent.pid)))
        until(f"{self.name} is up", lambda: self.sh("systemctl is-active multi-user.target"))

    def power_off(self) -> None:
        self.parent.kill()
        self.parent.wait()
        until(f"the commands on {self.name} end", lambda: not self.continue_commands())
        remove_group(self.group)

    def continue_commands(self) -> bool:
        """Returns whether any command still runs.

        A shutdown stops all processes, and nsenter stops with its child. The host cannot end until that child is reaped.
        """
        return subprocess.call(["pkill", "-CONT", "--full", f"^nsenter --all --target {self.init} "]) == 0

    def shut_down(self) -> None:
        """Stops all units in the order of a real shutdown."""
        with suppress(Failed):  # the command ends with the host
            self.sh("systemctl --no-block exit")
        until(f"{self.name} shuts down", self.has_stopped_its_units)
        self.power_off()

    def has_stopped_its_units(self) -> bool:
        """systemd then waits for up to three minutes for the test's commands, which are not its children."""
        with suppress(OSError):
            if Path(f"/proc/{self.init}/comm").read_text().startswith("systemd-shutdow"):
                return True
        return self.parent.poll() is not None

    @contextmanager
    def disk_full(self) -> Iterator[None]:
        """A tmpfs cannot shrink below its use, which changes meanwhile. So it keeps some room, which a file then fills."""
        disk = shutil.disk_usage(self.folder)
        filler = self.folder / "filler"
        run("mount", "-o", f"remount,size={disk.used + FILLER_SIZE}", self.folder)
        with suppress(OSError):
            filler.write_bytes(bytes(2 * FILLER_SIZE))
        try:
            yield
        finally:
            filler.unlink()
            run("mount", "-o", f"remount,size={disk.total}", self.folder)

    def sh(self, script: str, code: int = 0) -> str:
        """Runs commands as root, as if through sudo, and stops at the first that fails."""
        path = f"PATH=/usr/sbin:/usr/bin:/sbin:/bin:{os.environ['PATH']}"
        variables = [path, f"HOME={FOLDER}", "SUDO_USER=alice"]
        enter = ["timeout", str(LIMIT), "nsenter", "--all", "--target", str(self.init)]
        try:
            return run(*enter, "env", "-iC", FOLDER, *variables, "bash", "-eo", "pipefail", "-c", script, code=code)
        except Failed as failure:
            raise Failed(f"on {self.name}, {failure}") from None

    def ask(self, command: str) -> Any:
        return json.loads(self.sh(f"phalanx --json {command}"))

    def path(self, name: str) -> Path:
        """A file of the host, as the test reaches it."""
        return Path(f"/proc/{self.init}/root{Path(FOLDER, name)}")


def at_once(hosts: Iterable[Host], action: Callable[[Host], object]) -> None:
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(action, hosts))


def boot_all(addresses: dict[str, str], home: Path, group: Path) -> dict[str, Host]:
    """Starts hosts on one switch, which know each other as NAME.example. Call it only under `isolated`."""
    for folder in home, Path("/run"):
        run("mount", "-t", "tmpfs", "tmpfs", folder)
    run("ip", "link", "add", "switch", "up", "address", "02:00:00:00:00:01", "type", "bridge")
    hosts = {name: Host(name, own, home, group) for name, own in addresses.items()}
    at_once(hosts.values(), Host.boot)
    names = "".join(f"{host.address} {name}.example {name}\n" for name, host in hosts.items())
    for host in hosts.values():
        host.path("/etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
    return hosts
