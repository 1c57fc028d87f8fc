"""The events that befall hosts, balancers and sites, and the orders that are given meanwhile."""

import shutil
import threading
import time
from contextlib import suppress
from random import Random

from balancers import NGINX_HOSTS, kind_of
from hosts import Failed, Host, at_once, until
from life_fleet import FOUNDERS, ZONES, Fleet, is_synced
from life_history import Fact
from life_traffic import DEPLOY_TIME, request
from reboots import cut_off, reconnect

BALANCERS = [name for name in FOUNDERS if name.startswith("lb-")]
INCLUDE = "include /etc/nginx/conf.d/\\*.conf"
OWN_UPSTREAM = "include /etc/nginx/own.conf"
ORDER_WAIT = 30  # seconds
UNDRAIN_TRIES = 30


class Event:
    """One event's share of the seed, and its line in the history."""

    def __init__(self, fleet: Fleet, kind: str, draw: Random) -> None:
        self.fleet = fleet
        self.kind = kind
        self.draw = draw

    def say(self, detail: str) -> None:
        self.fleet.history.begin(Fact.EVENT, f"{self.kind}: {detail}")

    def host(self, names: list[str]) -> Host:
        return self.fleet.hosts[self.draw.choice(names)]

    def pause(self, shortest: float, longest: float) -> None:
        time.sleep(self.draw.uniform(shortest, longest))


def reboot(event: Event) -> None:
    host = event.host([*FOUNDERS, *BALANCERS])
    with event.fleet.holding(host), event.fleet.history.during(Fact.DOWN, host.name):
        event.say(f"{host.name} shuts down")
        host.shut_down()
        event.pause(2, 20)
        boot(event, [host])


def cut_power(event: Event) -> None:
    switch_off(event, [event.host(list(FOUNDERS))])


def lose_zone(event: Event) -> None:
    network = ZONES[event.draw.choice(["fra", "lon"])]
    switch_off(event, [host for host in event.fleet.nodes if host.address.startswith(network)])


def switch_off(event: Event, hosts: list[Host]) -> None:
    names = [host.name for host in hosts]
    with event.fleet.holding(*hosts), event.fleet.history.during(Fact.DOWN, *names):
        event.say(f"the power fails at {', '.join(names)}")
        at_once(hosts, Host.power_off)
        with event.fleet.history.during(Fact.SILENT, *names):
            event.pause(2, 20)
        boot(event, hosts)


def boot(event: Event, hosts: list[Host]) -> None:
    silence = event.draw.uniform(0, 5)
    event.say(f"{', '.join(host.name for host in hosts)} booting, and hearing no peer for {silence:.1f} s")

    def boot_one(host: Host) -> None:
        cut_off(host)
        network = threading.Timer(silence, reconnect, [host])
        network.start()
        host.boot()
        network.join()
        if host.name.startswith("lb-"):
            until_it_serves(host)

    at_once(hosts, boot_one)


def until_it_serves(balancer: Host) -> None:
    until(f"{balancer.name} serves", lambda: request(balancer))


def upgrade(event: Event) -> None:
    """Goes back to the last release first, whose agent then writes the files that the new one finds."""
    fleet = event.fleet
    host = event.host(list(FOUNDERS))
    install = "dpkg -i --force-confold /tmp/next.deb"
    with fleet.holding(host):
        event.say(f"{host.name} goes back to the last release")
        shutil.copy(fleet.last_release, host.path("/tmp/next.deb"))
        host.sh(f"systemctl stop phalanx-agent; cd /var/lib/phalanx; mv {host.name}.state {host.name}.kept; {install}")
        event.pause(5, 15)

        event.say(f"{host.name} is upgraded")
        shutil.copy(fleet.package, host.path("/tmp/next.deb"))
        host.sh(install)

    # A revoked host syncs only after another event has brought it a token.
    until(f"{host.name} is synced", lambda: is_synced(host))


def reload_balancer(event: Event) -> None:
    host = event.host(BALANCERS)
    with event.fleet.holding(host):
        event.say(host.name)
        host.sh(f"systemctl reload {kind_of(host)}")


def restart_balancer(event: Event) -> None:
    host = event.host(BALANCERS)
    with event.fleet.holding(host), event.fleet.history.during(Fact.DOWN, host.name):
        event.say(host.name)
        host.sh(f"systemctl restart {kind_of(host)}")
        until_it_serves(host)


def stop_balancer(event: Event) -> None:
    host = event.host(BALANCERS)
    with event.fleet.holding(host), event.fleet.history.during(Fact.DOWN, host.name):
        event.say(f"{host.name} stops")
        host.sh(f"systemctl stop {kind_of(host)}")
        with event.fleet.history.during(Fact.SILENT, host.name):
            event.pause(2, 20)

        event.say(f"{host.name} starts")
        host.sh(f"systemctl start {kind_of(host)}")
        until_it_serves(host)


def deploy_nginx(event: Event) -> None:
    """A deploy brings back the site's own upstream. The next restores the `include`, and reloads a little later."""
    host = event.host(sorted(NGINX_HOSTS))
    with event.fleet.holding(host), event.fleet.history.during(Fact.OWN_UPSTREAM, host.name):
        event.say(f"{host.name} drops the include")
        host.sh("cd /etc/nginx; sed '/^server {/,$d' sites-available/shop.before-phalanx | cat - conf.d/websockets.conf >own.conf")
        host.sh(f"sed -i 's|{INCLUDE}|{OWN_UPSTREAM}|' /etc/nginx/nginx.conf; systemctl reload nginx")
        event.pause(5, 20)

        event.say(f"{host.name} restores the include")
        host.sh(f"sed -i 's|{OWN_UPSTREAM}|{INCLUDE}|' /etc/nginx/nginx.conf")
        event.pause(0, 15)

        event.say(f"{host.name} reloads")
        workers = host.sh("pgrep -d ' ' -f '^nginx: worker'").strip()
        host.sh("systemctl reload nginx")
        until("its old workers end", lambda: not host.sh(f"ps -o pid= -p '{workers}' || true"))


def cut_zone(event: Event) -> None:
    zone = event.draw.choice(["fra", "lon"])
    with event.fleet.cutting_off(zone):
        event.say(f"{zone} is cut off")
        event.pause(5, 35)
    event.say(f"{zone} is connected")


def drain(event: Event, backends: list[str]) -> None:
    backend = event.draw.choice(backends)
    said = f"/tmp/drain-{backend}"
    is_proof = f"! grep -q 'old worker' {said}"
    is_drained = order(event, f"drain {backend} --wait {ORDER_WAIT} >{said} && {is_proof} || {{ cat {said}; false; }}")
    if is_drained:
        with event.fleet.history.during(Fact.DRAINED, backend):
            event.pause(2, 20)
    undrain(event, backend)


def roll(event: Event, backends: list[str]) -> None:
    backend = event.draw.choice(backends)
    curl = "curl -fsS -o /dev/null http://$BACKEND_ADDRESS"
    is_done = order(event, f"roll {backend} --run '{curl}/deploy' --ready '{curl}/ready' --steady 1 --wait {ORDER_WAIT}")
    if not is_done:
        time.sleep(DEPLOY_TIME)
        undrain(event, backend)


def undrain(event: Event, backend: str) -> None:
    """Exit code 1 means that the operator knows of no drain."""
    for _ in range(UNDRAIN_TRIES):
        if order(event, f"undrain {backend} || [ $? = 1 ]"):
            return
        time.sleep(2)


def order(event: Event, command: str) -> bool:
    """Gives an order at any operator, which another event may have stopped."""
    operator = event.draw.choice(event.fleet.named("ops-"))
    summary = " ".join(command.split()[:2])
    event.say(f"{summary} at {operator.name}")
    try:
        operator.sh(f"phalanx {command}")
    except Failed as failure:
        _, *said = str(failure).splitlines()
        event.say(f"{summary} has failed: {' '.join(said)[:400]}")
        return False

    event.say(f"{summary} has succeeded")
    return True


def write(event: Event) -> None:
    node = event.draw.choice(event.fleet.nodes)
    key = f"{event.draw.getrandbits(48):x}"
    event.say(f"{key} at {node.name}")
    with suppress(Failed):
        node.sh(f"phalanx set notes {key} {node.name} --wait 10")
        event.fleet.history.confirmed_writes[key] = node.name
        event.say(f"{key} is confirmed")
