"""The events in which a host misbehaves quietly: it sleeps, its disk hangs, or its disk is full."""

import shutil
import struct
import time
from contextlib import suppress
from pathlib import Path

from balancers import NGINX_HOSTS
from hosts import ROOT, Failed, Host, run
from life_events import BALANCERS, Event, order, until_it_serves
from life_fleet import FOUNDERS
from life_history import Fact

LIBRARY = "/usr/local/lib/odd_host.so"
SETTINGS = "/etc/odd_host"
LAYOUT = struct.Struct("qqq")  # `struct host` of odd_host.c
DROP_IN = "/etc/systemd/system/phalanx-agent.service.d"
BAN_TIME = 5  # seconds; less than any sleep
WAKE_TIME = 1.5  # seconds; the first timer after a sleep is due within a probe's interval


def build(folder: Path) -> None:
    run("cc", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", folder / "odd_host.so", ROOT / "tests/support/odd_host.c")


def prepare(host: Host, folder: Path) -> None:
    """Makes the host's agent load the library that plays its clocks and disk."""
    shutil.copy(folder / "odd_host.so", host.path(LIBRARY))
    host.path(SETTINGS).write_bytes(LAYOUT.pack(0, 0, 0))
    host.sh(f"mkdir -p {DROP_IN}")
    host.path(f"{DROP_IN}/odd_host.conf").write_text(f"[Service]\nEnvironment=LD_PRELOAD={LIBRARY} ODD_HOST={SETTINGS}\n")


def check_prepared(host: Host) -> None:
    host.sh(f"grep -q {LIBRARY} /proc/$(systemctl show -P MainPID phalanx-agent)/maps")


def adjust(host: Host, *, slept: int = 0, is_disk_hung: bool = False) -> None:
    with host.path(SETTINGS).open("r+b") as file:
        monotonic_offset, wall_offset, _ = LAYOUT.unpack(file.read())
        file.seek(0)
        file.write(LAYOUT.pack(monotonic_offset - slept, wall_offset, is_disk_hung))


def suspend(event: Event) -> None:
    """A ban ends during the sleep, which the agent's monotonic clock omits."""
    history = event.fleet.history
    host = event.host(list(FOUNDERS))
    seconds = event.draw.randint(2 * BAN_TIME, 30)
    ban = f"{event.draw.getrandbits(48):x}"

    with event.fleet.holding(host), history.during(Fact.DOWN, host.name):
        with suppress(Failed):
            host.sh(f"phalanx set bans {ban} ssh --ttl {BAN_TIME}s")
        time.sleep(0.5)

        event.say(f"{host.name} sleeps for {seconds} s")
        (host.group / "cgroup.freeze").write_text("1")
        with history.during(Fact.SILENT, host.name):
            time.sleep(seconds + 0.2)  # a monotonic clock must not run backwards
        adjust(host, slept=seconds)
        (host.group / "cgroup.freeze").write_text("0")

        event.say(f"{host.name} wakes")
        time.sleep(WAKE_TIME)
        if host.sh(f"phalanx get bans {ban} || true").startswith("ssh"):
            history.report("5: nothing expired returns", time.time(), f"{host.name} still has the ban {ban}", host.name)
        if host.name in BALANCERS:
            until_it_serves(host)


def hang_disk(event: Event) -> None:
    host = event.host(list(FOUNDERS))
    with event.fleet.holding(host), event.fleet.history.during(Fact.BAD_DISK, host.name):
        event.say(f"the disk of {host.name} hangs")
        adjust(host, is_disk_hung=True)
        order_and_pause(event, host)
        adjust(host, is_disk_hung=False)
        event.say(f"the disk of {host.name} answers")


def fill_disk(event: Event) -> None:
    host = event.host(list(FOUNDERS))
    with event.fleet.holding(host), event.fleet.history.during(Fact.BAD_DISK, host.name):
        event.say(f"the disk of {host.name} is full")
        with host.disk_full():
            order_and_pause(event, host)
        event.say(f"the disk of {host.name} has room")


def order_and_pause(event: Event, host: Host) -> None:
    """Without a disk, nginx cannot obey a new weight that has reached its agent."""
    weight = event.draw.randint(101, 250)
    if host.name not in NGINX_HOSTS or not order(event, f"weight web-1 {weight}") or not has_weight(host, weight):
        event.pause(10, 25)
        return

    # A full disk gets room when any program deletes a file, and the agent then obeys.
    end = time.time() + event.draw.uniform(10, 25)
    upstream = host.path("/etc/nginx/conf.d/upstream.conf")
    with event.fleet.history.during(Fact.SILENT, host.name):
        while time.time() < end and f"weight={weight}" not in upstream.read_text():
            time.sleep(0.2)


def has_weight(host: Host, weight: int) -> bool:
    time.sleep(1)
    with suppress(Failed):
        return bool(host.ask("backends show web-1")["backend"]["entry"].get("weight") == weight)
    return False
