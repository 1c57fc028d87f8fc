"""Reboots balancers' hosts under systemd while a backend is drained, in the fleet of docs/deploying.md."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from hosts import Failed, Host, at_once, expect, run, until
from traffic import ALL, all_use, get

PEERS_ANSWER_AFTER = 2.5  # seconds after the agent's start; without the wait, the balancer would be first
BOOT_MAX = 20  # seconds from the agent's start to the balancer's, without peers; systemd's own limit is 90


def check(hosts: dict[str, Host], balancers: list[Host]) -> None:
    """Expects that no backend is drained, and leaves it so."""
    operator = hosts["ops-fra"]

    drain_while_off(operator, balancers, "web-2")
    at_once(balancers, boot_with_late_peers)

    drain_while_off(operator, balancers, "web-3")
    at_once(balancers, boot_without_peers)
    until("the balancers catch up", lambda: all_use(ALL - {"web-2", "web-3"}, balancers))

    operator.sh("phalanx undrain web-2 web-3 --wait 60")
    expect("departed" not in operator.sh("phalanx balancers"), "the hosts are back")
    check_cycle(balancers[0])


def drain_while_off(operator: Host, balancers: list[Host], backend: str) -> None:
    at_once(balancers, Host.shut_down)
    until("the hosts have left", lambda: operator.sh("phalanx members").count(" left ") == len(balancers))
    listed = operator.sh("phalanx balancers")
    expect(f"{len(balancers)} departed" in listed, f"the hosts have departed: {listed}")

    said = operator.sh(f"phalanx drain {backend} --wait 60 --strict")
    expect(all(host.name in said for host in balancers), f"the drain names the departed hosts: {said}")


def boot_with_late_peers(host: Host) -> None:
    """Sends requests from before the boot on."""
    answers: list[str] = []
    done = threading.Event()

    def request() -> None:
        while not done.wait(0.02):
            with suppress(Failed):
                answers.append(get(host, 80, "/"))

    def open_later() -> None:
        until("the agent starts", lambda: "phalanx" in run("ps", "-o", "comm=", "-p", processes_of(host)))
        time.sleep(PEERS_ANSWER_AFTER)
        reconnect(host)

    cut_off(host)
    actions: list[Callable[[], None]] = [request, open_later]
    threads = [threading.Thread(target=action, daemon=True) for action in actions]
    for thread in threads:
        thread.start()

    host.boot()
    until(f"{host.name} serves", lambda: len(answers) >= 100)
    done.set()
    expect(set(answers) == ALL - {"web-2"}, f"{host.name} boots with the drain: {answers}")
    print(f"ok  {host.name} boots {wait_of(host):.1f} s after its agent, and no request reaches the drained backend", flush=True)


def boot_without_peers(host: Host) -> None:
    cut_off(host)
    host.boot()
    until(f"{host.name} serves", partial(get, host, 80, "/"))

    wait = wait_of(host)
    expect(wait < BOOT_MAX, f"{host.name} boots without peers, but it took {wait:.0f} s")
    print(f"ok  without peers, {host.name} boots {wait:.1f} s after its agent", flush=True)
    reconnect(host)


def cut_off(host: Host) -> None:
    rules = "table inet cut { chain input { type filter hook input priority 0; meta l4proto udp drop; }; }"
    run("ip", "netns", "exec", host.name, "nft", rules)


def reconnect(host: Host) -> None:
    run("ip", "netns", "exec", host.name, "nft", "delete table inet cut")


def processes_of(host: Host) -> str:
    return run("ip", "netns", "pids", host.name).replace("\n", ",") + "1"


def wait_of(host: Host) -> float:
    """The seconds for which the agent has held its balancer back."""
    show = "systemctl show --value phalanx-agent --property"
    started, ready = (int(host.sh(f"{show} {name}TimestampMonotonic")) for name in ["ExecMainStart", "ActiveEnter"])
    return (ready - started) / 1e6


def check_cycle(host: Host) -> None:
    folder = "/etc/systemd/system/phalanx-agent.service.d"
    host.sh(f"mkdir -p {folder}; printf '[Unit]\\nAfter=haproxy.service\\n' >{folder}/order.conf")
    expect("remove After=haproxy.service" in host.sh("runuser -u phalanx -- phalanx doctor"), "doctor finds the cycle")
    host.sh(f"rm {folder}/order.conf")
