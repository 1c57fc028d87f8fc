"""Follows docs/containers.md on test hosts, with a real Docker and a real Kubernetes. `.ci/release containers` runs this.

The fleet has the operators and issuers of docs/deploying.md. No image is pulled, and no host has a route beyond the test's own.
"""

import os
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import engines
import in_docker
import kubernetes
import package
from hosts import Failed, Host, at_once, boot_all, isolated, until
from in_kubernetes import Pods
from pages import Page, fleet_page
from traffic import BACKENDS, start_backends

ADDRESSES = {
    "workstation": "10.0.0.1",
    "ops-fra": "10.1.0.100",
    "ops-lon": "10.2.0.100",
    "issuer-fra": "10.1.0.101",
    "issuer-lon": "10.2.0.101",
    "docker-haproxy": "10.1.0.1",
    "docker-nginx": "10.1.0.2",
    "docker-envoy": "10.1.0.3",
    "node": "10.1.0.4",
}


def start_fleet(desk: Host, fleet: list[Host], packages: Path) -> None:
    page = fleet_page([desk, *fleet])
    shutil.copy(next(packages.iterdir()), desk.path("."))
    page.follow("Prepare the files")
    for host in fleet:
        shutil.copytree(desk.path(host.name), host.path("."), dirs_exist_ok=True)
    page.follow("Start the operators and the issuers")
    until("all nodes are synced", lambda: all(host.ask("info")["info"]["synced"] for host in fleet))

    start_backends()
    for address, name in BACKENDS.items():
        fleet[0].sh(f"phalanx backends add {name} {address}:80 --pool web")


def follow(hosts: dict[str, Host], packages: Path) -> None:
    desk, operator, node = hosts["workstation"], hosts["ops-fra"], hosts["node"]
    fleet = [host for name, host in hosts.items() if name.startswith(("ops-", "issuer-"))]
    dockers = [hosts[name] for name in in_docker.IMAGES]
    page = Page("docs/containers.md", [desk, *dockers])

    start_fleet(desk, fleet, packages)
    at_once([desk, *dockers], engines.start_docker)
    engines.build_images(desk)

    in_docker.look_first(page, desk)
    in_docker.follow_dockerfile(desk)
    in_docker.follow(page, desk, operator, dockers)
    in_docker.go_through_events(operator, dockers)
    in_docker.retire(operator, dockers)

    kubernetes.start_control_plane(desk, fleet)
    kubernetes.start_node(node, desk)
    kubernetes.route_to(node, [desk, *fleet])

    pods = Pods(desk, node, operator)
    pods.copy_manifests()
    pods.follow_agents(page)
    pods.go_through_events()
    pods.check_departure()
    pods.follow_program(page)
    page.finish()


def inside(packages: Path, home: Path, group: Path) -> None:
    hosts = boot_all(ADDRESSES, home, group)
    try:
        follow(hosts, packages)
    except Failed:
        for host in hosts.values():
            with suppress(Failed):
                print(f"==> the journal of {host.name}\n{host.sh('journalctl -o cat -n 25')}")
        with suppress(Failed):
            print(hosts["workstation"].sh("kubectl get pods,events"))
        raise


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="phalanx-packages-") as packages, kubernetes.own_controllers():
        package.build(Path(packages), revision=1)
        return isolated(sys.executable, "-B", __file__, packages)


if __name__ == "__main__":
    if os.getpid() == 1 and sys.argv[1:]:
        inside(*map(Path, sys.argv[1:]))
    else:
        sys.exit(main())
