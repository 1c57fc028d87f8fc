"""Follows the sections of docs/containers.md on Docker, and the head of contrib/Dockerfile."""

import re
import shutil
import time

import engines
from hosts import ROOT, Host, at_once, expect, until
from pages import BLOCK, Page
from scenes import DRAINED, check_drain, scene
from traffic import ALL, all_use

IMAGES = {"docker-haproxy": "haproxy:3.2", "docker-nginx": "nginx:stable", "docker-envoy": "envoyproxy/envoy:v1.40-latest"}

ENVOY_LISTENER = """
  listeners:
  - address: { socket_address: { address: 0.0.0.0, port_value: 8080 } }
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: front
          route_config:
            virtual_hosts: [{ name: all, domains: ["*"], routes: [{ match: { prefix: / }, route: { cluster: web } }] }]
          http_filters:
          - name: router
            typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
"""


def look_first(page: Page, desk: Host) -> None:
    plugins = "/usr/libexec/docker/cli-plugins"
    desk.sh(f"cp -r {ROOT}/contrib .; mkdir -p {plugins}; ln -sf {shutil.which('docker-compose')} {plugins}/")
    page.follow("A first look")
    expect("<title>" in desk.sh("curl -fsS http://127.0.0.1:8946/"), "the live view is on")

    compose = "docker compose -f contrib/compose.yaml"
    desk.sh(f"{compose} down; {compose} up -d")
    until("a second start has the state", lambda: "hello" in desk.sh(f"{compose} exec -T lb-2 phalanx get notes greeting"))
    desk.sh(f"{compose} down -v")


def follow_dockerfile(desk: Host) -> None:
    desk.sh("""
        mkdir alone; cd alone; phalanx ca init alone; phalanx node issue lb-1 --out lb-1
        printf '[cluster]\\nenabled = true\\ntls = { ca = "ca.pem", cert = "cert.pem", key = "key.pem" }\\n' >lb-1/agent.toml
    """)
    _build, *start, members = re.findall(r"(?m)^#   (.*)", (ROOT / "contrib/Dockerfile").read_text())
    desk.sh("\n".join(["cd alone", *start]))
    until("the agent answers", lambda: "alive" in desk.sh(members))
    desk.sh("docker stop lb-1; test -s /var/lib/docker/volumes/lb-1/_data/lb-1.state")
    print("ok  the commands at the head of contrib/Dockerfile", flush=True)


def follow(page: Page, desk: Host, operator: Host, hosts: list[Host]) -> None:
    _, nginx, envoy = hosts
    envoy.port = 8080
    for host in hosts:
        fill_folder(desk, host)
    at_once(hosts, lambda host: engines.copy_images(desk, IMAGES[host.name], host, "docker load -i"))

    common, *recipes = page.blocks("Docker")
    page.run(*common)
    nginx.sh("cp /usr/share/phalanx/nginx/upstream.conf.tmpl /etc/phalanx/")
    envoy.sh("mkdir -p /etc/envoy")
    envoy.path("/etc/envoy/envoy.yaml").write_text(envoy.sh("cat /usr/share/phalanx/envoy/envoy.yaml") + ENVOY_LISTENER)
    for block in recipes:
        page.run(*block)

    until("the balancers use all backends", lambda: all_use(ALL, hosts))
    until("all are ok", lambda: "3 balancers: all answer, obey" in operator.sh("phalanx balancers"))
    at_once(hosts, lambda host: host.sh("runuser -u $(systemctl show --value -p User phalanx-agent) -- phalanx doctor"))
    print("ok  docs/containers.md, Docker", flush=True)


def fill_folder(desk: Host, host: Host) -> None:
    """As docs/hosts.md does it for lb-9."""
    _, _, commands = BLOCK.findall((ROOT / "docs/hosts.md").read_text())[0]
    desk.sh(commands.replace("lb-9", host.name))
    shutil.copytree(desk.path(host.name), host.path("."), dirs_exist_ok=True)


def go_through_events(operator: Host, hosts: list[Host]) -> None:
    """Leaves a backend drained."""
    with scene("Docker, a drain and its end", hosts, ALL):
        check_drain(operator)
    operator.sh(f"phalanx drain {DRAINED} --strict --wait 60")
    backends = ALL - {DRAINED}

    with scene("Docker, a reload and restarted agents", hosts, backends):
        hosts[0].sh("docker exec haproxy sh -c 'kill -USR2 1'")
        at_once(hosts, lambda host: host.sh("systemctl restart phalanx-agent"))
        check_drain(operator)

    with scene("Docker, killed containers", hosts, backends, may_fail=True):
        at_once(hosts, lambda host: host.sh("kill -9 $(docker inspect --format '{{.State.Pid}}' $(docker ps -q))"))
    check_drain(operator)

    at_once(hosts, lambda host: host.sh("systemctl stop docker"))
    check_drain(operator)
    time.sleep(2)  # for the command of the last order
    at_once(hosts, lambda host: host.sh("systemctl is-active docker", 3))
    print("ok  a drain starts no Docker that is stopped", flush=True)

    at_once(hosts, lambda host: host.sh("systemctl start docker"))
    until("the balancers are back", lambda: all_use(backends, hosts))
    at_once(hosts, Host.shut_down)
    operator.sh("phalanx drain web-3 --strict --wait 60")
    with scene("Docker, a reboot that has missed a drain", hosts, backends - {"web-3"}, may_fail=True):
        at_once(hosts, Host.boot)
    operator.sh("phalanx undrain web-3 --wait 60")
    check_drain(operator)


def retire(operator: Host, hosts: list[Host]) -> None:
    at_once(hosts, Host.shut_down)
    for host in hosts:
        operator.sh(f"phalanx forget {host.name}")
