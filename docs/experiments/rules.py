#!/usr/bin/env python3
"""Measures twelve agents on this host with rules switched off, and prints a row of rules.md.

    rules.py AGENT [RULE,RULE]

AGENT is `phalanx`, built with `--features agent,sim`. Only such a build obeys PHALANX_WITHOUT.
"""

import json
import os
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

NODES = [f"n{number:02}" for number in range(12)]
SEED = NODES[0]


class Fleet:
    """Agents that keep four connections each, so that they form an overlay as large clusters do."""

    def __init__(self, program: str, without: str, folder: Path) -> None:
        self.program, self.without, self.folder = program, without, folder
        self.agents: dict[str, subprocess.Popen[bytes]] = {}
        self.addresses: dict[str, str] = {}
        self.command("ca", "init", "edge")
        for node in NODES:
            self.command("node", "issue", node, "--out", node)

    def command(self, *words: str) -> None:
        subprocess.run([self.program, *words], cwd=self.folder, check=True, capture_output=True)

    def start(self, node: str) -> None:
        seeds = [self.addresses[SEED]] if node != SEED else []
        port = self.addresses.get(node, ":0").rsplit(":", 1)[1]
        (self.folder / f"{node}.ready").unlink(missing_ok=True)
        (self.folder / f"{node}.toml").write_text(
            f'[cluster]\nenabled = true\nbind-address = "127.0.0.1"\nbind-port = {port}\nkept-connections = 4\n'
            f'seeds = {json.dumps(seeds)}\ntls.ca = "{node}/ca.pem"\ntls.cert = "{node}/cert.pem"\n'
            f'tls.key = "{node}/key.pem"\n[agent]\nsocket = "{node}.sock"\nready-file = "{node}.ready"\n'
        )
        self.agents[node] = subprocess.Popen(
            [self.program, "agent", "--config", f"{node}.toml"],
            cwd=self.folder,
            env={**os.environ, "PHALANX_WITHOUT": self.without},
            stderr=subprocess.DEVNULL,
        )

    def await_ready(self, node: str) -> None:
        ready = self.folder / f"{node}.ready"
        time_until(lambda: ready.exists() and " " in ready.read_text())
        self.addresses[node] = ready.read_text().split()[1]

    def ask(self, node: str, **request: object) -> dict[str, Any]:
        with socket.socket(socket.AF_UNIX) as agent:
            agent.connect(str(self.folder / f"{node}.sock"))
            agent.sendall(json.dumps(request).encode() + b"\n")
            return json.loads(agent.makefile().readline())

    def all_see(self, observers: list[str], alive: int) -> bool:
        lists = (self.ask(node, command="members")["members"] for node in observers)
        return all(sum(member["status"] in ("alive", "suspect") for member in it) == alive for it in lists)

    def count(self, counter: str) -> float:
        return statistics.mean(self.ask(node, command="stats")["stats"]["gossip"][counter] for node in NODES)


def time_until(is_done: Callable[[], bool]) -> float:
    begun = time.monotonic()
    while not is_done():
        if time.monotonic() - begun > 60:
            raise TimeoutError("not within a minute")
        time.sleep(0.02)
    return time.monotonic() - begun


def start(fleet: Fleet) -> float:
    """The seconds until all see all."""
    fleet.start(SEED)
    fleet.await_ready(SEED)
    begun = time.monotonic()
    for node in NODES[1:]:
        fleet.start(node)
    for node in NODES[1:]:
        fleet.await_ready(node)
    time_until(lambda: fleet.all_see(NODES, len(NODES)))
    return time.monotonic() - begun


def writes(fleet: Fleet) -> float:
    """The messages of each node for each of 100 updates."""
    before = fleet.count("messages_sent")
    for number in range(100):
        fleet.ask(random.choice(NODES), command="set", state_type="routes", key="web", value=number)
        time.sleep(0.01)
    return (fleet.count("messages_sent") - before) / 100


def kills(fleet: Fleet) -> float:
    """The median seconds until all know of a kill, which comes 4 to 5 s after the last restart."""
    times = []
    for _ in range(7):
        fleet.agents[NODES[-1]].kill()
        times.append(time_until(lambda: fleet.all_see(NODES[:-1], len(NODES) - 1)))
        fleet.agents[NODES[-1]].wait()
        fleet.start(NODES[-1])
        fleet.await_ready(NODES[-1])
        time.sleep(random.uniform(4, 5))
    return statistics.median(times)


def pauses(fleet: Fleet) -> float:
    """The suspicions at each node, while one agent after the other stands still for up to 2.5 s."""
    before = fleet.count("suspicions")
    for node in NODES:
        fleet.agents[node].send_signal(signal.SIGSTOP)
        time.sleep(random.uniform(0.3, 2.5))
        fleet.agents[node].send_signal(signal.SIGCONT)
    return fleet.count("suspicions") - before


def main() -> None:
    random.seed(1)
    without = sys.argv[2] if len(sys.argv) > 2 else ""
    with tempfile.TemporaryDirectory() as folder:
        fleet = Fleet(os.path.abspath(sys.argv[1]), without, Path(folder))
        try:
            figures = [start(fleet)]
            time.sleep(15)  # the overlay is dialled
            figures += [writes(fleet), kills(fleet), pauses(fleet)]
        finally:
            for agent in fleet.agents.values():
                agent.kill()
                agent.wait()
    print(f"| {without} |", " | ".join(f"{figure:.2f}" for figure in figures), "|")


if __name__ == "__main__":
    main()
