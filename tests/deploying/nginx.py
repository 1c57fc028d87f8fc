"""Follows the section Connecting of docs/nginx.md, with its systemd drop-in, on a host that is a cluster of its own."""

import re

from hosts import ROOT, Host, expect, until
from traffic import Service, all_use

PORT = 8080
NODE = """[cluster]
enabled = true
bind-address = "127.0.0.1"
state-dir = "/var/lib/phalanx"
tls = { ca = "ca.pem", cert = "cert.pem", key = "key.pem" }
"""
SITE = f"server {{ listen {PORT}; location / {{ proxy_pass http://web; }} }}\n"


def recipe() -> list[tuple[str, str, str]]:
    """The section's blocks, each with the line above it and its language."""
    section = (ROOT / "docs/nginx.md").read_text().split("\n## Connecting\n")[1].split("\n## ")[0]
    return re.findall(r"([^\n]*)\n\n```(\w+)\n(.*?\n)(?=```)", section, re.DOTALL)


def check_same_recipe(desk: Host) -> None:
    """Checks that the fleet's files have every line of the section's files."""
    files = desk.sh("cat upstream.conf.tmpl nginx.toml").replace("upstream shop", "upstream web")
    lines = {line for _, language, code in recipe() if language != "sh" for line in code.splitlines()}
    missing = [line for line in lines - set(files.splitlines()) if not line.startswith("#")]
    expect(not missing, f"the fleet's files have these lines of docs/nginx.md: {missing}")


def follow(host: Host) -> None:
    """Expects the package in the host's folder, and neither an agent nor a balancer."""
    start_without_template(host)
    for above, language, code in recipe():
        if language == "sh":
            host.sh(code)
        elif language == "toml":
            host.path("/etc/phalanx/agent.toml").write_text(NODE + code)
        else:
            file = host.path(above.strip("`:"))
            file.parent.mkdir(exist_ok=True)
            file.write_text(code)

    fronts = [Service(host.name, host.address, PORT)]
    until("nginx uses the backends that the agent had saved", lambda: all_use({"web-1", "web-2"}, fronts))
    # The shell's own connection would hold up the drain if the agent could not tell it from those of nginx.
    host.sh("exec 3<>/dev/tcp/10.1.1.1/80; phalanx drain web-1 --wait 60 --strict")
    expect(all_use({"web-2"}, fronts), "nginx obeys the drain")
    host.sh("systemctl restart nginx; systemctl reload phalanx-agent; phalanx undrain web-1 --wait 60")
    until("web-1 is back", lambda: all_use({"web-1", "web-2"}, fronts))
    host.sh("phalanx doctor")
    print("ok  docs/nginx.md: the service drains nginx with the drop-in", flush=True)


def start_without_template(host: Host) -> None:
    """Starts nginx with a fixed backend, and the service as the user phalanx."""
    # The disk of the logs has no room for a further file, which must not keep an order from nginx.
    host.sh("mount -t tmpfs -o nr_inodes=3 logs /var/log/nginx; touch /var/log/nginx/access.log /var/log/nginx/error.log")
    host.path("/etc/nginx/conf.d/site.conf").write_text(SITE)
    host.path("/etc/nginx/conf.d/upstream.conf").write_text("upstream web { server 10.1.1.1:80; }\n")
    host.sh("dpkg -i phalanx_*.deb; phalanx ca init alone; phalanx node issue nginx-1 --out nginx-1")
    host.path("/etc/phalanx/agent.toml").write_text(NODE)
    host.sh("install -m 600 -o phalanx nginx-1/*.pem /etc/phalanx/; systemctl restart nginx phalanx-agent")
    until("the agent is synced", lambda: host.ask("info")["info"]["synced"])
    host.sh("for n in 1 2; do phalanx backends add web-$n 10.1.1.$n:80 --pool web; done")
