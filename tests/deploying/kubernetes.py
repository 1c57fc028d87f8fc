"""Runs Kubernetes on two test hosts: the control plane with CoreDNS on one, and a node on the other."""

import json
import os
import secrets
import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import engines
from hosts import FOLDER, Host, run, until

POD_NETWORK, SERVICE_NETWORK = "172.20.0.0/24", "172.21.0.0/24"
CONTROLLERS = ["cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio"]

# The kubelet insists on these values. It gets files of its own for them, so the machine's stay as they are.
PRIVATE_SETTINGS = """
ln -s null /dev/kmsg
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo ${setting#*=} >$file
    mount --bind $file /proc/sys/${setting%=*}
done
"""

# The host's systemd has cgroup v2, which lacks the controllers. The host's namespace begins at its own groups.
WITH_CONTROLLERS = f"""#!/usr/bin/env -S unshare --mount --propagation unchanged sh -e
mount --make-rprivate /sys
umount /sys/fs/cgroup
mount -t tmpfs tmpfs /sys/fs/cgroup
for controller in {" ".join(CONTROLLERS)}; do
    mkdir /sys/fs/cgroup/$controller
    mount -t cgroup -o $controller cgroup /sys/fs/cgroup/$controller
done
exec "$@"
"""

CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:local"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d" }
"""


@contextmanager
def own_controllers() -> Iterator[None]:
    """Moves this process into a new group below its own at each controller of cgroup v1, so that its hosts begin there."""
    lines = [line.split(":") for line in Path("/proc/self/cgroup").read_text().splitlines()]
    parents = [Path(f"/sys/fs/cgroup/{name}{path}") for _, name, path in lines if name in CONTROLLERS]
    if len(parents) < len(CONTROLLERS):
        raise SystemExit(f"the kubelet needs these controllers of cgroup v1, each mounted alone: {CONTROLLERS}")

    groups = [parent / f"phalanx-try-{os.getpid()}" for parent in parents]
    try:
        for group in groups:
            group.mkdir()
            for setting in group.glob("cpuset.[cm][pe][um]s"):
                setting.write_text((group.parent / setting.name).read_text())
            (group / "cgroup.procs").write_text(str(os.getpid()))
        yield
    finally:
        for group in groups:
            (group.parent / "cgroup.procs").write_text(str(os.getpid()))
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)


def start_control_plane(desk: Host, hosts: Iterable[Host]) -> None:
    token = secrets.token_hex()
    names = "\n".join(f"{host.address} {host.name}.example" for host in hosts)
    desk.path("Corefile").write_text(f""".:53 {{
        kubernetes cluster.local {{
            kubeconfig {FOLDER}/.kube/config test
        }}
        hosts /dev/null example {{
            {names}
        }}
    }}""")

    desk.sh(f"""
        openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
        echo {token},admin,1,system:masters >users.csv
        systemd-run -d --unit test-etcd etcd --log-level error
        systemd-run -d --unit test-api kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api \\
            --advertise-address {desk.address} --service-cluster-ip-range {SERVICE_NETWORK} \\
            --token-auth-file users.csv --service-account-issuer test --kubelet-preferred-address-types InternalIP \\
            --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
        until test -s api/apiserver.crt; do sleep 0.2; done
        kubectl config set-cluster test --server https://{desk.address}:6443 --certificate-authority api/apiserver.crt --embed-certs
        kubectl config set-credentials test --token {token}
        kubectl config set-context test --cluster test --user test
        kubectl config use-context test
    """)
    until("the API server is ready", lambda: desk.sh("kubectl get --raw /readyz; kubectl get namespace default"))

    desk.sh("""
        kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
        for part in controller-manager scheduler; do
            systemd-run -d --unit test-$part kube-$part --kubeconfig .kube/config --leader-elect=false --secure-port 0
        done
        systemd-run -d --unit test-dns coredns
    """)


def start_node(node: Host, desk: Host) -> None:
    engines.install(node, "containernetworking-plugins,conntrack")
    shutil.copy(desk.path(".kube/config"), node.path("kubeconfig"))
    node.sh(f"mkdir -p /etc/containerd /etc/cni/net.d /etc/systemd/system/containerd.service.d\n{PRIVATE_SETTINGS}")
    with node.path("before-systemd").open("a") as script:
        script.write(PRIVATE_SETTINGS)

    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": POD_NETWORK}}
    kubelet = {
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [desk.address],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "evictionHard": {"memory.available": "0%"},
        "failSwapOn": False,
        "localStorageCapacityIsolation": False,
        "oomScoreAdj": 0,
        "syncFrequency": "5s",  # a renewed Secret otherwise takes a minute
    }
    files = {
        "with-controllers": WITH_CONTROLLERS,
        "kubelet.json": json.dumps(kubelet),
        "/etc/containerd/config.toml": CONTAINERD,
        "/etc/cni/net.d/pods.conflist": json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}),
        "/etc/systemd/system/containerd.service.d/controllers.conf": (
            f"[Service]\nExecStart=\nExecStart={FOLDER}/with-controllers /usr/bin/containerd\n"
        ),
        "/etc/systemd/system/kubelet.service": unit(
            f"{FOLDER}/with-controllers {shutil.which('kubelet')} --config kubelet.json --node-ip {node.address}"
        ),
        "/etc/systemd/system/kube-proxy.service": unit(
            f"{shutil.which('kube-proxy')} --cluster-cidr {POD_NETWORK} --oom-score-adj 0 --conntrack-max-per-core 0"
        ),
    }
    for name, text in files.items():
        node.path(name).write_text(text)

    node.sh("chmod +x with-controllers; systemctl daemon-reload; systemctl enable --now containerd kubelet kube-proxy")
    until("the node is ready", lambda: desk.sh(f"kubectl wait --for condition=Ready --timeout 5s node/{node.name}"))


def unit(command: str) -> str:
    return f"""
        [Unit]
        After=containerd.service
        [Service]
        WorkingDirectory={FOLDER}
        ExecStartPre=/usr/sbin/sysctl -w net.ipv4.ip_forward=1
        ExecStart={command} --kubeconfig kubeconfig
        Restart=always
        [Install]
        WantedBy=multi-user.target
    """


def route_to(node: Host, hosts: Iterable[Host]) -> None:
    """Lets these hosts and the test's clients reach the pods and the Services. No other address has a route."""
    for network in POD_NETWORK, SERVICE_NETWORK:
        run("ip", "route", "add", network, "via", node.address)
        for host in hosts:
            run("ip", "-n", host.name, "route", "add", network, "via", node.address)
    # Without a route, the node would refuse a packet for a Service before it has translated it.
    run("ip", "-n", node.name, "route", "add", SERVICE_NETWORK, "dev", "eth0")
