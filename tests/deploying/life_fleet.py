"""Builds a smaller fleet by the commands of docs/deploying.md, and keeps track of its hosts."""

import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from balancers import kind_of, start_balancer
from hosts import Host, at_once, run, until
from later import copy_folder
from life_history import Fact, History
from life_traffic import Traffic
from pages import Page, fleet_page

ZONES = {"fra": "10.1.0.", "lon": "10.2.0.", "ams": "10.3.0."}
FOUNDERS = {
    "ops-fra": "10.1.0.100",
    "issuer-fra": "10.1.0.101",
    "lb-1": "10.1.0.1",
    "lb-4": "10.1.0.4",
    "ops-lon": "10.2.0.100",
    "issuer-lon": "10.2.0.101",
    "lb-5": "10.2.0.5",
    "lb-8": "10.2.0.8",
}
NEWCOMERS = {"lb-9": "10.1.0.9", "ops-ams": "10.3.0.100", "issuer-ams": "10.3.0.101", "lb-10": "10.3.0.10"}
ADDRESSES = {"workstation": "10.0.0.1", **FOUNDERS, **NEWCOMERS}

CERTIFICATE_LIFETIME = "2m"  # so that every enrolled node renews several times
WEBSOCKETS = 'proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";'
KEEP_JOURNAL = (
    "mkdir /var/log/journal; systemctl add-wants sysinit.target systemd-journal-flush; systemctl start systemd-journal-flush"
)


class Fleet:
    def __init__(self, hosts: dict[str, Host], packages: Path) -> None:
        self.hosts = hosts
        self.desk = hosts["workstation"]
        self.nodes = [hosts[name] for name in FOUNDERS]
        self.last_release, self.package = (next((packages / folder).iterdir()) for folder in ["released", "new"])
        self.locks = {name: threading.Lock() for name in hosts}
        self.history = History()
        self.traffic = Traffic(self.history)

    def named(self, prefix: str) -> list[Host]:
        return [host for host in self.nodes if host.name.startswith(prefix)]

    def build(self) -> None:
        page = fleet_page([self.desk, *self.nodes])
        at_once(self.hosts.values(), lambda host: host.sh(KEEP_JOURNAL))
        balancers = [host for name, host in self.hosts.items() if name.startswith("lb-")]
        at_once(balancers, lambda host: start_balancer(host, page.text))

        shutil.copy(self.package, self.desk.path("."))
        page.follow("Prepare the files")
        self.desk.sh(f"""echo 'lifetime = "{CERTIFICATE_LIFETIME}"' | tee -a issuer.toml issuer-*/agent.toml""")
        for host in self.nodes:
            copy_folder(self.desk, host.name, host)

        for heading in ["Start the operators and the issuers", "HAProxy's master socket"]:
            page.follow(heading)
        for kind in ["HAProxy", "nginx"]:
            page.follow(f"Add the balancers with {kind}")
        self.let_agents_steer(page)

    def let_agents_steer(self, page: Page) -> None:
        until("all nodes are synced", lambda: all(map(is_synced, self.nodes)))
        _, list_backends, order_trial, *_ = page.blocks("Observe")  # the other blocks show a fleet of eight balancers
        page.run(*list_backends)
        page.run(*order_trial)
        page.follow("Let the agents steer")

        for host in self.named("lb-"):
            if kind_of(host) == "nginx":
                host.path("/etc/nginx/conf.d/websockets.conf").write_text(WEBSOCKETS)
                host.sh("systemctl reload nginx")
            self.put_into_service(host)

    def put_into_service(self, balancer: Host) -> None:
        """Sends clients once an operator lists the balancer as `ok`, as docs/hosts.md says."""
        operator = self.hosts["ops-fra"]
        until(f"{balancer.name} is ok", lambda: conditions_at(operator).get(balancer.name) == "ok")
        self.traffic.start_clients(balancer)

    @contextmanager
    def holding(self, *hosts: Host) -> Iterator[None]:
        """Keeps other events away from these hosts."""
        with ExitStack() as stack:
            for name in sorted(host.name for host in hosts):
                stack.enter_context(self.locks[name])
            yield

    def install(self, host: Host, folder: str, script: str) -> str:
        """Copies a folder from the workstation, and runs commands on the host."""
        with self.holding(host):
            copy_folder(self.desk, folder, host)
            return host.sh(script)

    @contextmanager
    def cutting_off(self, zone: str) -> Iterator[None]:
        """Drops UDP between a zone's hosts and all others. The backends stay within reach."""
        network = f"{ZONES[zone]}0/24"
        inside = [name for name, address in ADDRESSES.items() if address.startswith(ZONES[zone])]
        for name in ADDRESSES:
            sources = f"ip saddr 10.0.0.0/8 ip saddr != {network}" if name in inside else f"ip saddr {network}"
            chain = f"chain input {{ type filter hook input priority 0; meta l4proto udp {sources} drop; }}"
            run("ip", "netns", "exec", name, "nft", f"table ip {zone} {{ {chain}; }}")

        try:
            with self.history.during(Fact.CUT_OFF, *inside):
                yield
        finally:
            for name in ADDRESSES:
                run("ip", "netns", "exec", name, "nft", f"delete table ip {zone}")


def is_synced(host: Host) -> bool:
    return bool(host.ask("info")["info"]["synced"])


def conditions_at(host: Host) -> dict[str, str]:
    """The condition of each balancer that a node lists, by the balancer's node."""
    return {balancer["node_id"]: balancer["condition"] for balancer in host.ask("balancers")["balancers"]}
