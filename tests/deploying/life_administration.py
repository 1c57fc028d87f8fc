"""The events that begin at the workstation, each by the commands of docs/hosts.md or docs/certificates.md."""

import time
from functools import partial

from balancers import kind_of
from hosts import Host, until
from later import copy_folder, install_anew
from life_events import BALANCERS, Event
from life_fleet import ZONES, Fleet, is_synced
from life_history import Fact
from pages import Page, fleet_page

CATCH_UP_TIME = 6  # seconds for a reload of nginx, and for the WebSockets that were open
INSTALL = "install -m 600 -o phalanx"
PUBLISH = "phalanx crl publish --out crl.pem; mkdir -p outbox; cp crl.pem outbox/"
CERTIFIED = ["ops-fra", "ops-lon", "issuer-fra", "issuer-lon", "issuer-ams"]  # these have a `tls.crl`
TO_CERTIFICATES = "cd /var/lib/phalanx/tls 2>/dev/null || cd /etc/phalanx"
VERIFY_BY_FIRST_ROOT = f"{TO_CERTIFICATES}; openssl verify -CAfile <(openssl x509 -in ca.pem) -untrusted cert.pem cert.pem"


def add_or_retire(event: Event) -> None:
    fleet = event.fleet
    host = fleet.hosts["lb-9"]
    page = Page("docs/hosts.md", list(fleet.hosts.values()))
    fill, install, _ = page.blocks("Add a host")
    page.blocks("Rebuild a host")
    remove, revoke, forget = page.blocks("Retire a host")

    if host not in fleet.nodes:
        event.say("lb-9 is added")
        page.run(*fill)
        with fleet.holding(fleet.hosts["issuer-fra"]):
            copy_folder(fleet.desk, "lb-9", host)
            page.run(*install)
        fleet.put_into_service(host)
        fleet.nodes.append(host)
        return

    event.say("lb-9 is retired")
    with fleet.holding(host):
        fleet.traffic.stop_clients(host)
        fleet.nodes.remove(host)
        page.run(*remove)
        page.run(*revoke)
        install_anew(host)
        host.sh("sed -i /haproxy-master/d /etc/default/haproxy; systemctl add-wants multi-user.target haproxy")

    fleet.desk.sh("rm -r lb-9; mkdir -p outbox; cp crl.pem outbox/")
    operator = fleet.hosts["ops-fra"]
    with fleet.holding(operator):
        copy_folder(fleet.desk, "outbox", operator)
        page.run(*forget)


def add_zone(event: Event) -> None:
    """Starts an issuer, an enrolled operator and a balancer, before the firewall lets them reach the others."""
    fleet = event.fleet
    issuer, operator, balancer = hosts = [fleet.hosts[name] for name in ["issuer-ams", "ops-ams", "lb-10"]]
    if issuer in fleet.nodes:
        publish_crl(event)
        return

    fleet.desk.sh("""
        phalanx issuer create ams --address issuer-ams.example:7947 --zone ams --grant operator --out issuer-ams
        mkdir ops-ams lb-10
        phalanx token ops-ams --zone ams --grant operator --out ops-ams/token
        phalanx token lb-10 --zone ams --out lb-10/token
        sed s/ZONE/ams/ issuer.toml >issuer-ams/agent.toml
        sed '/^observe/d; /^\\[haproxy/,$d' lb.toml >ops-ams/agent.toml
        sed '/^observe/d' lb.toml >lb-10/agent.toml
        sed -i '/^seeds/s/]/, "ops-ams.example:7946"]/' {issuer-ams,ops-ams,lb-10}/agent.toml
    """)
    publish_crl(event)
    fleet.desk.sh("cp crl.pem issuer-ams/; for to in issuer-ams ops-ams lb-10; do cp phalanx_*.deb haproxy.sed $to/; done")

    deploying = fleet_page([])
    deploying.blocks("Prepare the files")
    _, (_, _, start_issuer) = deploying.blocks("Start the operators and the issuers")
    _, (_, _, start_balancer), _ = Page("docs/hosts.md", []).blocks("Add a host")
    start_operator = "dpkg -i phalanx_*.deb; install -m 640 -g phalanx agent.toml token /etc/phalanx/; systemctl start phalanx-agent"

    with fleet.cutting_off("ams"):
        event.say("ams starts behind its firewall")
        for host, script in zip(hosts, [start_issuer, start_operator, start_balancer], strict=True):
            copy_folder(fleet.desk, host.name, host)
            # Each command has its own time limit, since the balancer's start waits a minute for the state.
            for command in script.splitlines():
                host.sh(command)
            fleet.nodes.append(host)
        event.pause(10, 30)

    event.say("the firewall of ams opens")
    fleet.put_into_service(balancer)
    until("the new operator is synced", lambda: is_synced(operator))


def renew_operator(event: Event) -> None:
    renew(event, event.host(["ops-fra", "ops-lon"]))


def renew(event: Event, operator: Host) -> None:
    event.say(f"{operator.name} is renewed")
    event.fleet.desk.sh(f"phalanx node renew {operator.name} --out {operator.name}")
    event.fleet.install(operator, operator.name, f"{INSTALL} ca.pem cert.pem key.pem /etc/phalanx/")


def publish_crl(event: Event) -> None:
    operator = event.host(["ops-fra", "ops-lon"])
    event.fleet.desk.sh(PUBLISH)
    event.fleet.install(operator, "outbox", f"{INSTALL} crl.pem /etc/phalanx/")
    event.say(f"{operator.name} has a new CRL")


def revoke_and_readmit(event: Event) -> None:
    fleet = event.fleet
    host = event.host(BALANCERS)
    with fleet.history.during(Fact.REVOKED, host.name):
        event.say(f"{host.name} is revoked")
        fleet.desk.sh(f"phalanx node revoke {host.name}")
        publish_crl(event)
        event.pause(5, 25)
        readmit(event, host)


def readmit(event: Event, host: Host) -> None:
    fleet = event.fleet
    zone = "fra" if host.address.startswith(ZONES["fra"]) else "lon"
    event.say(f"{host.name} gets a new token")
    fleet.desk.sh(f"rm -f {host.name}/token; phalanx token {host.name} --zone {zone} --out {host.name}/token")
    owner = "-m 600" if kind_of(host) == "nginx" else "-m 640 -g phalanx"
    fleet.install(host, host.name, f"install {owner} token /etc/phalanx/")

    until(f"{host.name} is readmitted", lambda: is_alive_at(fleet.hosts[f"ops-{zone}"], host) and is_synced(host))
    time.sleep(CATCH_UP_TIME)


def is_alive_at(node: Host, member: Host) -> bool:
    return any(known["node_id"] == member.name and known["status"] == "alive" for known in node.ask("members")["members"])


def replace_issuer(event: Event) -> None:
    issuer = event.host(["issuer-fra", "issuer-lon"])
    create_successor(event.fleet, issuer)
    start_successor(event, issuer)


def create_successor(fleet: Fleet, issuer: Host) -> None:
    fleet.desk.sh(f"phalanx issuer renew {issuer.name.removeprefix('issuer-')} --out {issuer.name}")


def start_successor(event: Event, issuer: Host) -> None:
    event.say(f"{issuer.name} is replaced")
    event.fleet.install(issuer, issuer.name, f"{INSTALL} *.pem issuer.key /etc/phalanx/; systemctl restart phalanx-agent")


def replace_root(event: Event) -> None:
    fleet = event.fleet
    event.say("the rotation begins")
    fleet.desk.sh("phalanx ca rotate begin")
    give_all_nodes(fleet, "ca.pem")
    give_crl_to_all(fleet)

    for issuer in fleet.named("issuer-"):
        create_successor(fleet, issuer)
    for issuer in fleet.named("issuer-"):
        start_successor(event, issuer)
    for name in "ops-fra", "ops-lon":
        renew(event, fleet.hosts[name])

    for node in fleet.nodes:
        until(f"{node.name} has a certificate of the new root", partial(node.sh, VERIFY_BY_FIRST_ROOT))
    ask = " ".join(f"--ask {node.address}:7946" for node in fleet.nodes)
    fleet.desk.sh("phalanx ca rotate status | awk '/: an issuer,/ { print $1 }' | xargs -n 1 phalanx issuer revoke")
    publish_crl(event)

    until("the rotation is finished", lambda: fleet.desk.sh(f"phalanx ca rotate finish {ask}"))
    event.say("the old root is dropped")
    fleet.desk.sh("phalanx crl publish --out crl.pem")
    give_all_nodes(fleet, "ca.pem", "crl.pem")


def give_crl_to_all(fleet: Fleet) -> None:
    fleet.desk.sh(PUBLISH)
    for node in fleet.nodes:
        if node.name in CERTIFIED:
            fleet.install(node, "outbox", f"{INSTALL} crl.pem /etc/phalanx/")


def give_all_nodes(fleet: Fleet, *files: str) -> None:
    """Replaces those of the CA's files that a node has."""
    fleet.desk.sh("mkdir -p outbox; cp ca/ca.pem crl.pem outbox/")
    copies = "; ".join(f"cp ~/{file} ." for file in files)
    for node in fleet.nodes:
        fleet.install(node, "outbox", f"{TO_CERTIFICATES}; {copies}; phalanx reload")
