"""Gives test hosts a container engine, and builds the images from this machine's programs.

An engine changes only its host's own namespaces and control groups: the kernel's other settings stay read-only.
"""

import os
import re
import shutil
from pathlib import Path

from hosts import ROOT, Host

BEFORE_SYSTEMD = """#!/bin/sh -e
# These settings belong to the host's own network namespace.
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
for folder in docker containerd kubelet; do
    mkdir -p /srv/disk/$folder /var/lib/$folder
    mount --bind /srv/disk/$folder /var/lib/$folder
done
"""

BASE_PROGRAMS = ["sh", "cat", "install", "mkdir", "setpriv", "sleep", "test"]

# Each has the user, the stop signal and the entry point of the official image, as docs/containers.md lists them.
STAND_INS = {
    "haproxy:3.2": """
        COPY haproxy /
        USER 99:99
        STOPSIGNAL SIGUSR1
        ENTRYPOINT ["haproxy", "-W", "-db"]
    """,
    "nginx:stable": """
        COPY nginx /
        RUN mkdir -p /var/log/nginx /var/lib/nginx /etc/nginx/conf.d && echo \\
            'user nginx; pid /run/nginx.pid; events {} http { include /etc/nginx/conf.d/*.conf; }' >/etc/nginx/nginx.conf
        STOPSIGNAL SIGQUIT
        CMD ["nginx", "-g", "daemon off;"]
    """,
    "envoyproxy/envoy:v1.40-latest": """
        COPY envoy /
        CMD ["setpriv", "--reuid=101", "--regid=101", "--clear-groups", "envoy", "-c", "/etc/envoy/envoy.yaml"]
    """,
    # The first process of a pod, which reaps the orphans.
    "pause:local": """
        COPY pause /
        ENTRYPOINT ["pause", "--", "sleep", "1000000"]
    """,
}


def install(host: Host, packages: str) -> None:
    """Installs Debian's packages of these names, without starting a service."""
    script = host.path("before-systemd")
    script.write_text(BEFORE_SYSTEMD)
    script.chmod(0o755)
    host.sh(f"""
        ./before-systemd
        printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin /usr/sbin/policy-rc.d
        cd {os.environ["ENGINE_PACKAGES"]}
        dpkg -i $(ls lib*.deb {{iptables,runc,containerd,{packages}}}_*.deb 2>/dev/null)
        rm /usr/sbin/policy-rc.d
        rm -f /usr/local/bin/docker
        touch /etc/resolv.conf
    """)


def start_docker(host: Host) -> None:
    install(host, "docker.io,tini")
    host.sh("""
        mkdir -p /etc/docker
        echo '{"exec-opts": ["native.cgroupdriver=cgroupfs"]}' >/etc/docker/daemon.json
        systemctl daemon-reload
        systemctl enable --now docker
    """)


def build_images(desk: Host) -> None:
    """Builds all images at a host with Docker. The agent's package is installed there."""
    programs = {
        "haproxy": os.environ["HAPROXY"],
        "nginx": shutil.which("nginx"),
        "envoy": shutil.which("envoy"),
        "pause": "/usr/bin/tini-static",
        "phalanx": "/usr/bin/phalanx",
        "hyper_proxy": os.environ["PROXY"],
    }
    for name, program in programs.items():
        copy_program(desk, str(program), f"images/{name}", f"usr/local/bin/{name}")
    desk.sh("strip images/hyper_proxy/usr/local/bin/hyper_proxy")

    for name in BASE_PROGRAMS:
        copy_program(desk, f"/bin/{name}", "base", f"bin/{name}")
    desk.sh("""
        cp -r images/phalanx/lib* images/hyper_proxy/lib* base
        mkdir -p base/etc base/run base/tmp
        printf '%s::/:/bin/sh\\n' root:x:0:0 nginx:x:101:101 envoy:x:101:101 >base/etc/passwd
        printf '%s:\\n' root:x:0 nginx:x:101 envoy:x:101 >base/etc/group
        tar -c -C base . | docker import --change 'ENV PATH=/usr/local/bin:/bin' - debian:bookworm-slim
    """)

    for tag, steps in STAND_INS.items():
        build(desk, tag, f"FROM debian:bookworm-slim\n{steps}")
    build(desk, "phalanx", last_stage(ROOT / "contrib/Dockerfile"))
    build(desk, "phalanx-proxy", last_stage(ROOT / "contrib/Dockerfile.proxy"))


def copy_program(desk: Host, program: str, root: str, path: str) -> None:
    """Copies a program with its libraries, if it has any."""
    desk.sh(f"""
        install -D {program} {root}/{path}
        (ldd {program} || true) | sed -n 's#[^/]*\\(/[^ ]*\\).*#\\1#p' | xargs -r cp -L --parents -t {root}
    """)


def last_stage(dockerfile: Path) -> str:
    """One of our Dockerfiles, with the local program in place of the steps that download and compile."""
    stage = "FROM " + dockerfile.read_text().rpartition("\nFROM ")[2]
    stage = re.sub(r"(?m)^RUN apt-get .*", "", stage)
    return re.sub(r"--from=build /out/bin/(\S+)", r"\1/usr/local/bin/\1", stage)


def build(desk: Host, tag: str, dockerfile: str) -> None:
    copied = re.findall(r"COPY ([a-z_]+)", dockerfile)[0]
    desk.path("images/Dockerfile").write_text(dockerfile)
    desk.sh(f"tar -c -C images Dockerfile {copied} | docker build --network none -t {tag} -")


def copy_images(desk: Host, tags: str, host: Host, load: str) -> None:
    archive = f"{host.name}.tar"
    desk.sh(f"docker save -o {archive} {tags}")
    shutil.move(desk.path(archive), host.path(archive))
    host.sh(f"{load} {archive}; rm {archive}")
