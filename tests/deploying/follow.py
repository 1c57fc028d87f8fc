"""Follows docs/deploying.md on test hosts, and checks what each section promises. `docs/try` runs this.

Each host is a set of namespaces with its own systemd, and clients send requests through all balancers. The test copies the folders
itself, finds Prometheus installed, and upgrades to a later package of the same program. The README, docs/hosts.md and
docs/troubleshooting.md are followed on the same fleet.
"""

import json
import os
import shutil
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import later
import nginx
import package
import reboots
from balancers import start_balancer
from hosts import HERE, Failed, Host, at_once, boot_all, expect, isolated, until
from pages import fleet_page
from traffic import ALL, Clients, all_use, get, start_backends

PROGRAMS = [
    "curl",
    "dpkg-shlibdeps",
    "haproxy",
    "ip",
    "man",
    "nft",
    "nginx",
    "openssl",
    "pgrep",
    "prometheus",
    "systemctl",
]
ADDRESSES = {
    "workstation": "10.0.0.1",
    "ops-fra": "10.1.0.100",
    "ops-lon": "10.2.0.100",
    "issuer-fra": "10.1.0.101",
    "issuer-lon": "10.2.0.101",
    **{f"lb-{n}": f"10.{1 if n <= 4 else 2}.0.{n}" for n in range(1, 9)},
    "lb-9": "10.1.0.9",
}


class Deployment:
    def __init__(self, hosts: dict[str, Host], packages: Path) -> None:
        self.hosts, self.newcomer = hosts, hosts["lb-9"]
        first_hosts = [host for host in hosts.values() if host is not self.newcomer]
        self.page = fleet_page(first_hosts)
        self.old, self.new = sorted(packages.iterdir())
        self.desk, self.operator = hosts["workstation"], hosts["ops-fra"]
        self.balancers = [host for host in first_hosts if host.name.startswith("lb-")]
        self.fleet = [self.operator, hosts["ops-lon"], hosts["issuer-fra"], hosts["issuer-lon"], *self.balancers]

    def follow(self) -> None:
        self.start_balancers()
        self.prepare()
        clients = Clients(self.balancers)
        self.add_balancers()
        self.observe()
        self.page.follow("Drain")
        drained = time.monotonic()
        self.monitor()
        later.roll(self.operator)
        self.upgrade()
        clients.stop()
        expect(clients.since(0) == ALL, f"no request fails: {clients.since(0)}")
        expect(clients.since(drained) == ALL - {"web-1"}, "no request reaches the drained backend")
        print(f"ok  {len(clients.answers)} requests: none failed, and none reached web-1 after its drain", flush=True)
        self.check_guards()
        self.restart_all()
        self.page.follow("Afterwards")
        until("web-1 is back", lambda: all_use(ALL, self.balancers))
        self.page.finish()
        reboots.check(self.hosts, [self.hosts["lb-2"], self.hosts["lb-4"]])
        self.settle("ok")
        later.troubleshoot(self.hosts)
        later.add_rebuild_and_retire(self.hosts)
        nginx.follow(self.newcomer)
        package.check_removal(self.balancers[0])
        package.check_sample(self.desk)
        print("ok  remove, reinstall and purge keep the key; the sample keeps its state", flush=True)

    def start_balancers(self) -> None:
        start_backends()
        at_once([*self.balancers, self.newcomer], lambda host: start_balancer(host, self.page.text))

    def prepare(self) -> None:
        shutil.copy(self.old, self.desk.path("."))
        self.page.follow("Prepare the files")
        package.check_unconfigured(self.desk)
        nginx.check_same_recipe(self.desk)
        for host in self.fleet:
            shutil.copytree(self.desk.path(host.name), host.path("."), dirs_exist_ok=True)
            shutil.rmtree(self.desk.path(host.name))
        self.page.follow("Start the operators and the issuers")
        self.page.follow("HAProxy's master socket")
        until("the restarted balancers serve", lambda: all_use(ALL, self.balancers))

    def add_balancers(self) -> None:
        self.page.follow("Add the balancers with HAProxy")
        self.page.follow("Add the balancers with nginx")
        self.settle("observing")
        zones = sorted(member["zone"] for member in self.operator.ask("members")["members"])
        expect(zones == ["fra"] * 6 + ["lon"] * 6, f"six members in each zone: {zones}")
        expect(self.balancers[0].sh("ps -o user= -C phalanx") == "phalanx\n", "the agent runs as its own user")

    def observe(self) -> None:
        self.page.follow("Observe")
        expect(all_use(ALL, self.balancers), "an observing agent changes nothing")
        expect("lacks the grant" in self.balancers[0].sh("phalanx drain web-2", 3), "a balancer gives no orders")
        self.page.follow("Let the agents steer")
        self.settle("ok")

    def monitor(self) -> None:
        self.page.follow("Monitor")
        expect("<title>" in self.operator.sh("curl -fsS http://127.0.0.1:8946/"), "the live view is on")
        self.balancers[0].sh("phalanx freeze")

        def series(query: str) -> int:
            return len(json.loads(get(self.operator, 9090, f"/api/v1/query?query={query}"))["data"]["result"])

        until("Prometheus scrapes all hosts", lambda: series("phalanx_running") == len(self.fleet))
        until("the alert is pending", lambda: series("ALERTS{alertname='PhalanxNodeFrozen'}"))
        self.balancers[0].sh("phalanx thaw")

    def upgrade(self) -> None:
        for host in [*self.fleet, self.desk]:
            host.path(self.old.name).unlink()
            shutil.copy(self.new, host.path("."))
        self.page.follow("Upgrade")
        at_once(self.fleet, lambda host: host.sh("test /proc/$(pgrep -x phalanx)/exe -ef /usr/bin/phalanx"))

    def check_guards(self) -> None:
        """Checks that the fleet has the master socket, and what the checklist of SECURITY.md asks for."""
        self.settle("ok")
        report = self.balancers[0].sh("runuser -u phalanx -- sh -ec 'test -w /run/haproxy-master.sock; phalanx doctor'")
        expect("master" not in report, f"doctor has no complaint about the master: {report}")
        expect("lacks the grant" in self.hosts["issuer-fra"].sh("phalanx drain web-2", 3), "an issuer gives no orders")
        for host in self.fleet:
            settings = tomllib.loads(host.path("/etc/phalanx/agent.toml").read_text())
            expect(settings["cluster"]["tls"]["crl-required"], f"{host.name} requires a CRL")
            expect(settings["agent"]["backend-networks"], f"{host.name} limits the backends' networks")
        print("ok  the fleet follows the checklist", flush=True)

    def restart_all(self) -> None:
        at_once(self.fleet, lambda host: host.sh("systemctl stop phalanx-agent haproxy nginx"))
        at_once(self.fleet, Host.power_off)
        at_once(self.fleet, Host.boot)
        expect(all_use(ALL - {"web-1"}, self.balancers), "the balancers boot with the drain")
        self.settle("ok")
        expect("kernel update" in self.operator.sh("phalanx backends"), "the order is kept")
        expect(all_use(ALL - {"web-1"}, self.balancers), "the agents keep the drain")
        print("ok  the drain survives a restart of all hosts", flush=True)

    def settle(self, condition: str) -> None:
        """Waits until all nodes are synced, and each lists all members, and all balancers in this condition."""
        names = sorted(host.name for host in self.fleet)

        def is_settled(host: Host) -> bool:
            alive = sorted(member["node_id"] for member in host.ask("members")["members"] if member["status"] == "alive")
            conditions = [balancer["condition"] for balancer in host.ask("balancers")["balancers"]]
            return alive == names and conditions == [condition] * len(self.balancers)

        for host in self.fleet:
            until(f"{host.name} lists all members, and all balancers as {condition}", partial(is_settled, host))
        until("all nodes are synced", lambda: all(host.ask("info")["info"]["synced"] for host in self.fleet))


def inside(packages: Path, home: Path, group: Path) -> None:
    hosts = boot_all(ADDRESSES, home, group)
    try:
        Deployment(hosts, packages).follow()
    except Failed:
        for host in hosts.values():
            with suppress(Failed):
                print(f"==> the journal of {host.name}\n{host.sh('journalctl -o cat -n 25 -t phalanx -t systemd -t setpriv')}")
        raise


def main() -> int:
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        sys.exit(f"these programs are missing: {', '.join(missing)}; `.ci/release deploy` installs them")
    with tempfile.TemporaryDirectory(prefix="phalanx-packages-") as packages:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda revision: package.build(Path(packages), revision), [1, 2]))
        code = isolated(sys.executable, "-B", HERE / "three_hosts.py", min(Path(packages).iterdir()))
        return code or isolated(sys.executable, "-B", __file__, packages)


if __name__ == "__main__":
    if os.getpid() == 1 and sys.argv[1:]:
        inside(*map(Path, sys.argv[1:]))
    else:
        sys.exit(main())
