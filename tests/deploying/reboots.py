"""Reboots balancers' hosts that then find no peer, in the fleet of docs/deploying.md. life.py has the other reboots."""

from functools import partial

from hosts import Host, at_once, expect, run, until
from traffic import ALL, all_use, get

BOOT_MAX = 20  # seconds from the agent's start to the balancer's, without peers; systemd's own limit is 90


def check(hosts: dict[str, Host], balancers: list[Host]) -> None:
    """Expects that no backend is drained, and leaves it so."""
    operator = hosts["ops-fra"]

    drain_while_off(operator, balancers, "web-3")
    at_once(balancers, boot_without_peers)
    until("the balancers catch up", lambda: all_use(ALL - {"web-3"}, balancers))

    operator.sh("phalanx undrain web-3 --wait 60")
    expect("departed" not in operator.sh("phalanx balancers"), "the hosts are back")
    check_cycle(balancers[0])


def drain_while_off(operator: Host, balancers: list[Host], backend: str) -> None:
    at_once(balancers, Host.shut_down)
    until("the hosts have left", lambda: operator.sh("phalanx members").count(" left ") == len(balancers))
    listed = operator.sh("phalanx balancers")
    expect(f"{len(balancers)} departed" in listed, f"the hosts have departed: {listed}")

    said = operator.sh(f"phalanx drain {backend} --wait 60 --strict")
    expect(all(host.name in said for host in balancers), f"the drain names the departed hosts: {said}")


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
