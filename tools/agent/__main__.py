"""Measures what an agent costs beside a real HAProxy, a real Envoy and a template.

docs/internals/benchmarks.md has the method.
"""

import argparse
import http.client
import json
import socket
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from stage import Process, Stage, free_port, megabytes, shares, until

Figures = dict[str, float]
DRAINS = 9
# The seconds of rest before a drain: a base, and an increment per backend. A drain that comes sooner measures the
# remaining work of the previous undrain too.
REST = 0.7
REST_EACH = 0.0003


@dataclass
class Plan:
    backends: int
    pool_size: int
    idle_seconds: float

    def pools(self) -> list[range]:
        return [range(self.backends)[at : at + self.pool_size] for at in range(0, self.backends, self.pool_size)]


def idle(plan: Plan, agent: Process, balancer: Process | None = None) -> Figures:
    """Ends the agent, to tell the balancer's own work from the agent's questions."""
    time.sleep(6)
    own, other = shares(plan.idle_seconds, agent, balancer or agent)
    figures = {"idle agent, % of a core": own, "agent's memory, MB": megabytes(agent)}
    agent.kill()
    if balancer:
        figures["the agent's queries in the balancer, % of a core"] = other - shares(plan.idle_seconds / 3, balancer)[0]
    return figures


def drains(stage: Stage, plan: Plan, is_out: Callable[[], bool]) -> Figures:
    """The medians from the start of the command until the balancer shows the drain, and until `--wait` returns."""
    effects, waits = [], []
    for _ in range(DRAINS):
        time.sleep(REST + REST_EACH * plan.backends)
        start = time.perf_counter()
        command = stage.spawn(stage.program, "--socket", "agent.sock", "drain", "b1", "--wait", "60")
        until(is_out, 0.001)
        effects.append(time.perf_counter() - start)
        assert command.wait() == 0
        waits.append(time.perf_counter() - start)
        stage.order("undrain", "b1")
        until(lambda: not is_out())
    effect, wait = (1000 * statistics.median(times) for times in (effects, waits))
    return {"a drain takes effect, ms": effect, "`drain --wait` returns, ms": wait}


def start_haproxy(stage: Stage, sections: list[str]) -> tuple[Process, Process]:
    head = "global\n maxconn 100\n stats socket unix@haproxy.sock level admin\ndefaults\n mode http\n"
    head += f"frontend front\n bind 127.0.0.1:{free_port()}\n"
    backends = "".join(f"backend p{number}\n{lines}" for number, lines in enumerate(sections))
    (stage.dir / "haproxy.cfg").write_text(head + backends)
    balancer = stage.spawn("haproxy", "-db", "-f", "haproxy.cfg")
    until(lambda: ask_haproxy(stage, "show info"))
    agent = stage.start_agent('[haproxy]\nsocket = "haproxy.sock"\nstate-file = "haproxy.state"\n')
    until((stage.dir / "haproxy.state").exists)
    return agent, balancer


def ask_haproxy(stage: Stage, command: str) -> str:
    with socket.socket(socket.AF_UNIX) as stats:
        stats.connect(str(stage.dir / "haproxy.sock"))
        stats.sendall(f"{command}\n".encode())
        return stats.makefile().read()


def drain_and_idle(stage: Stage, plan: Plan, agent: Process, balancer: Process) -> Figures:
    times = drains(stage, plan, lambda: ",DRAIN," in ask_haproxy(stage, "show stat p0 4 2"))
    return times | idle(plan, agent, balancer)


def haproxy(stage: Stage, plan: Plan, options: str = "") -> Figures:
    sections = ["".join(f" server b{n} {stage.address(n)} {options}\n" for n in pool) for pool in plan.pools()]
    processes = start_haproxy(stage, sections)
    until(lambda: ",INI," not in ask_haproxy(stage, "show stat -1 4 -1"), 2)
    return drain_and_idle(stage, plan, *processes)


def checked(stage: Stage, plan: Plan) -> Figures:
    """HAProxy checks each server, so the agent shares a result for each. A second HAProxy answers the checks."""
    (stage.dir / "backend.cfg").write_text(f"frontend all\n mode http\n bind 127.0.0.1:{stage.backend_port}\n")
    stage.spawn("haproxy", "-db", "-n", "1000", "-f", "backend.cfg")
    until(lambda: socket.create_connection(("127.0.0.1", stage.backend_port)))
    return haproxy(stage, plan, "check addr 127.0.0.1 inter 10s")


def slots(stage: Stage, plan: Plan) -> Figures:
    line = " server-template slot {} unused.invalid:80 init-addr last,127.0.0.1 disabled\n"
    processes = start_haproxy(stage, [line.format(len(pool)) for pool in plan.pools()])
    stage.list_backends(plan.backends, plan.pool_size)
    until(lambda: ",MAINT," not in ask_haproxy(stage, "show stat -1 4 -1"), 1)
    return drain_and_idle(stage, plan, *processes)


def envoy(stage: Stage, plan: Plan) -> Figures:
    port, pools = free_port(), [f"p{number}" for number in range(len(plan.pools()))]
    agent = stage.start_agent(f'[envoy]\nendpoints = "eds"\npools = {pools}\nadmin = "127.0.0.1:{port}"\n')
    until(lambda: all((stage.dir / f"eds/{pool}.json").exists() for pool in pools))
    clusters = [
        {
            "name": pool,
            "type": "EDS",
            "common_lb_config": {"update_merge_window": "0s"},
            "eds_cluster_config": {"eds_config": {"path_config_source": {"path": f"{stage.dir}/eds/{pool}.json"}}},
        }
        for pool in pools
    ]
    admin = {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}
    config = {"node": {"id": "lb", "cluster": "edge"}, "admin": admin, "static_resources": {"clusters": clusters}}
    (stage.dir / "envoy.json").write_text(json.dumps(config))
    balancer = stage.spawn("envoy", "-c", "envoy.json", "--concurrency", "1", "--disable-hot-restart")

    def healthy() -> int:
        connection = http.client.HTTPConnection("127.0.0.1", port)
        connection.request("GET", "/stats?usedonly&type=Gauges&filter=membership_healthy")
        return sum(int(line.split()[1]) for line in connection.getresponse().read().splitlines())

    until(lambda: healthy() == 0)
    start = time.perf_counter()
    stage.list_backends(plan.backends, plan.pool_size)
    listing = {"listing them one by one, s": time.perf_counter() - start}
    until(lambda: healthy() == plan.backends, 0.01)
    listing["until Envoy has all, s"] = time.perf_counter() - start
    return listing | drains(stage, plan, lambda: healthy() < plan.backends) | idle(plan, agent, balancer)


def template(stage: Stage, plan: Plan) -> Figures:
    (stage.dir / "list.tmpl").write_text("{% for b in backends if not b.down %}\n{{ b.address }}\n{% endfor %}\n")
    agent = stage.start_agent('[[template]]\nsource = "list.tmpl"\ntarget = "list"\n')
    entry = '[[backend]]\nname = "b{}"\naddress = "{}"\npool = "p{}"\n'
    entries = (entry.format(n, stage.address(n), n // plan.pool_size) for n in range(plan.backends))
    (stage.dir / "fleet.toml").write_text("".join(entries))
    start = time.perf_counter()
    stage.order("apply", "fleet.toml")
    applying = {"`apply` of a file with all, s": time.perf_counter() - start}
    until(lambda: len((stage.dir / "list").read_text().split()) == plan.backends)
    return applying | idle(plan, agent)


CASES: dict[str, Callable[[Stage, Plan], Figures]] = {
    "haproxy": haproxy,
    "checked": checked,
    "slots": slots,
    "envoy": envoy,
    "template": template,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="a release build of phalanx")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--backends", nargs="+", type=int, default=[10, 100, 1_000, 10_000])
    parser.add_argument("--pool-size", type=int, default=100)
    parser.add_argument("--idle", type=float, default=30, help="seconds")
    given = parser.parse_args()
    print("| case | |" + "".join(f" {count:,} |" for count in given.backends))
    print("|---|---|" + "--:|" * len(given.backends))
    for case in given.cases:
        columns = []
        for count in given.backends:
            with Stage(given.program.resolve()) as stage:
                columns.append(CASES[case](stage, Plan(count, given.pool_size, given.idle)))
        for row in columns[0]:
            digits = 2 if row.endswith(("core", ", s")) else 0
            print(f"| {case} | {row} |" + "".join(f" {it[row]:.{digits}f} |" for it in columns), flush=True)


main()
