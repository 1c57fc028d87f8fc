"""The balancers with which docs/deploying.md begins."""

from hosts import Host

NGINX_HOSTS = {"lb-4", "lb-8"}


def kind_of(host: Host) -> str:
    """The name of the host's balancer, and of its unit."""
    return "nginx" if host.name in NGINX_HOSTS else "haproxy"


def start_balancer(host: Host, page_text: str) -> None:
    sections, site = (block.split("```")[0] for block in page_text.split("```text\n")[1:3])
    if kind_of(host) == "nginx":
        host.path("/etc/nginx/sites-available/shop").write_text(site)
        host.sh("cd /etc/nginx/sites-enabled; rm default; ln -s ../sites-available/shop")
    else:
        with host.path("/etc/haproxy/haproxy.cfg").open("a") as config:
            config.write(sections)

    host.sh(f"systemctl add-wants multi-user.target {kind_of(host)}; systemctl start {kind_of(host)}")
