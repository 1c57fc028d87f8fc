"""Follows the pages that need a running fleet: the README's agent, docs/troubleshooting.md and docs/hosts.md."""

import shutil

from hosts import Host, expect, until
from pages import Page
from traffic import ALL, all_use

TELL_HAPROXY = (
    "python3 -c 'import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(\"/run/haproxy/admin.sock\"); "
    "print(sys.argv[1], file=s.makefile(\"w\"), flush=True); s.recv(1)'"
)


def roll(operator: Host) -> None:
    operator.sh("ln -s /bin/true deploy")
    Page("README.md", [operator]).follow("The agent")


def troubleshoot(hosts: dict[str, Host]) -> None:
    """Causes each trouble that the page describes."""
    page = Page("docs/troubleshooting.md", list(hosts.values()))
    operator, balancer, newcomer = hosts["ops-fra"], hosts["lb-3"], hosts["lb-9"]
    balancer.sh(f"{TELL_HAPROXY} 'set server web/web-2 state maint'")
    page.follow("Why does this backend get no traffic?")
    balancer.sh(f"{TELL_HAPROXY} 'set server web/web-2 state ready'; phalanx freeze")
    until("web-2 is back", lambda: all_use(ALL, [balancer]))
    operator.sh("phalanx drain web-1 --why 'kernel update'")
    page.follow("Why does a drained backend still get traffic?")
    balancer.sh("phalanx thaw")
    page.follow("Who ordered this, and when?")

    hosts["workstation"].sh("mkdir stale; cp phalanx_*.deb stale/; cp lb.toml stale/agent.toml")
    hosts["workstation"].sh("phalanx token lb-9 --zone fra --for 1d --out stale/token")
    copy_folder(hosts["workstation"], "stale", newcomer)
    newcomer.sh("dpkg -i phalanx_*.deb; install -m 640 -g phalanx agent.toml token /etc/phalanx/")
    issuer = hosts["issuer-fra"]
    newcomer.sh(f"ip route add prohibit {issuer.address}")
    page.follow("Why does a new host not join?")
    newcomer.sh(f"ip route del prohibit {issuer.address}")
    install_anew(newcomer)
    page.finish()


def add_rebuild_and_retire(hosts: dict[str, Host]) -> None:
    """Expects that web-1 is drained."""
    page = Page("docs/hosts.md", list(hosts.values()))
    desk, operator, newcomer = hosts["workstation"], hosts["ops-fra"], hosts["lb-9"]
    fill, install, look = page.blocks("Add a host")

    def join() -> None:
        copy_folder(desk, "lb-9", newcomer)
        page.run(*install)
        page.run(*look)
        until("the new balancer obeys the drain", lambda: all_use(ALL - {"web-1"}, [newcomer]))
        operator.sh("phalanx drain web-1 --wait 60 --strict")

    page.run(*fill)
    join()
    newcomer.sh("systemctl kill --signal KILL phalanx-agent")
    install_anew(newcomer)
    page.follow("Rebuild a host")
    join()

    remove, revoke, forget = page.blocks("Retire a host")
    page.run(*remove)
    page.run(*revoke)
    shutil.copy(desk.path("crl.pem"), operator.path("."))
    page.run(*forget)
    page.finish()
    operator.sh("phalanx drain web-1 --wait 60 --strict; phalanx undrain web-1")
    until("the summary is green", lambda: operator.ask("top")["summary"]["level"] == "ok")
    until("the revocation spreads", lambda: all(map(knows_a_revocation, [hosts["lb-8"], hosts["issuer-fra"]])))
    expect("lb-9" not in hosts["ops-lon"].sh("phalanx members; phalanx balancers"), "the other operator forgets it too")
    restart_and_enrol(hosts)
    print("ok  a host is added, rebuilt and retired", flush=True)


def knows_a_revocation(host: Host) -> bool:
    return any(crl["entries"] for crl in host.ask("stats")["stats"]["identity"]["revocation_lists"])


def restart_and_enrol(hosts: dict[str, Host]) -> None:
    """Checks that the nodes, which require CRLs, start with the new one, and that the issuer still enrols."""
    desk, issuer = hosts["workstation"], hosts["issuer-fra"]
    shutil.copy(desk.path("crl.pem"), issuer.path("."))
    issuer.sh("install -m 600 -o phalanx crl.pem /etc/phalanx/")
    restarted = [issuer, hosts["ops-fra"], hosts["lb-8"]]
    for host in restarted:
        host.sh("systemctl restart phalanx-agent")
    until("they are synced", lambda: all(host.ask("info")["info"]["synced"] for host in restarted))
    until("the summary is green again", lambda: hosts["ops-fra"].ask("top")["summary"]["level"] == "ok")
    desk.sh("phalanx token lb-10 --zone fra --out lb-10.token; phalanx enrol --token-file lb-10.token --out lb-10")


def copy_folder(desk: Host, name: str, host: Host) -> None:
    shutil.copytree(desk.path(name), host.path("."), dirs_exist_ok=True)


def install_anew(host: Host) -> None:
    """Leaves a host with nothing but its HAProxy."""
    host.sh("dpkg --purge phalanx; rm -rf /etc/phalanx /var/lib/phalanx ./*")
    host.sh("sed -i '/# for phalanx$/d' /etc/haproxy/haproxy.cfg; systemctl restart haproxy")
