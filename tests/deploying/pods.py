"""Follows the section Kubernetes of docs/containers.md with a real API server, which also admits the pod as `restricted`.

This plays the kubelet for two pods: it runs each container's command, probe and hook with its user, variables and volumes, on a
read-only root. No image is built or pulled, so the containers have the package's `phalanx` and Debian's HAProxy.
"""

import base64
import json
import secrets
import shlex
import shutil
from typing import Any

from hosts import FOLDER, ROOT, Host, at_once, expect, until
from pages import Page
from traffic import ALL, all_use, get


def start_api_server(host: Host) -> None:
    token = secrets.token_hex()
    host.sh(f"""
        openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
        echo {token},admin,1,system:masters >users.csv
        systemd-run -d --unit test-etcd etcd --log-level error
        systemd-run -d --unit test-api kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api \\
            --bind-address 127.0.0.1 --advertise-address {host.address} --service-cluster-ip-range 10.96.0.0/24 \\
            --token-auth-file users.csv --service-account-issuer test \\
            --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
        kubectl config set-cluster test --server https://127.0.0.1:6443 --certificate-authority api/apiserver.crt
        kubectl config set-credentials test --token {token}
        kubectl config set-context test --cluster test --user test
        kubectl config use-context test
    """)


def follow(page: Page, hosts: dict[str, Host]) -> None:
    desk, operator = hosts["workstation"], hosts["ops-fra"]
    until("the API server is ready", lambda: desk.sh("kubectl get --raw /readyz; kubectl get namespace default"))
    shutil.copy(ROOT / "contrib/kubernetes.yaml", desk.path("."))
    page.follow("Kubernetes")
    spec = admitted_pod(desk)
    volumes = {volume["name"]: contents(desk, volume) for volume in spec["volumes"]}
    desk.sh("systemctl kill --signal KILL test-api test-etcd")

    pods = [hosts["pod-1"], hosts["pod-2"]]
    for pod in pods:
        shutil.copy(desk.path("/usr/bin/phalanx"), pod.path("/usr/bin"))
    at_once(pods, lambda pod: start_pod(pod, spec, volumes))
    until("the pods use all backends", lambda: all_use(ALL, pods, 8080))
    operator.sh("phalanx drain web-2 --wait 60 --strict")
    expect(all_use(ALL - {"web-2"}, pods, 8080), "the pods obey a drain")
    info = "phalanx info --json --socket volumes/control/agent.sock"
    ids = [json.loads(pod.sh(info))["info"]["node_id"] for pod in pods]
    pods[0].sh("systemctl restart container-agent")
    until("a restarted agent syncs", lambda: json.loads(pods[0].sh(info))["info"]["synced"])
    expect(json.loads(pods[0].sh(info))["info"]["node_id"] == ids[0] != ids[1], "each pod keeps an id of its own")
    at_once(pods, lambda pod: stop_pod(pod, spec))
    said = operator.sh("phalanx drain web-3 --wait 30 --strict; phalanx undrain web-2 web-3")
    for node in ids:
        expect(node in said, f"the drain names the departed {node}: {said}")
        operator.sh(f"phalanx forget {node}")
    print("ok  two pods enrol, obey a drain and leave", flush=True)


def admitted_pod(desk: Host) -> Any:
    """Creates the Deployment's pod as its controller would, and returns its specification."""
    template = json.loads(desk.sh("kubectl get deployment phalanx-edge -o json"))["spec"]["template"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "edge"}, "spec": template["spec"]}
    desk.path("pod.json").write_text(json.dumps(pod))
    desk.sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted; kubectl create sa default")
    return json.loads(desk.sh("kubectl create --warnings-as-errors -f pod.json -o json"))["spec"]


def contents(desk: Host, volume: Any) -> dict[str, tuple[bytes, int]]:
    """The files of a volume, with their modes."""
    if source := volume.get("configMap"):
        data = json.loads(desk.sh(f"kubectl get configmap {source['name']} -o json"))["data"]
        return {name: (text.encode(), source["defaultMode"]) for name, text in data.items()}
    if source := volume.get("secret"):
        data = json.loads(desk.sh(f"kubectl get secret {source['secretName']} -o json"))["data"]
        return {name: (base64.b64decode(text), source["defaultMode"]) for name, text in data.items()}
    return {}


def start_pod(pod: Host, spec: Any, volumes: dict[str, dict[str, tuple[bytes, int]]]) -> None:
    for volume, files in volumes.items():
        pod.sh(f"install -d -m 2777 -g {spec['securityContext']['fsGroup']} volumes/{volume}")
        for name, (content, mode) in files.items():
            file = pod.path(f"volumes/{volume}/{name}")
            file.write_bytes(content)
            file.chmod(mode)
    for container in spec["initContainers"] + spec["containers"]:
        start_container(pod, spec, container)


def start_container(pod: Host, spec: Any, container: Any) -> None:
    run_in(pod, spec, container, container["command"], f"--unit=container-{container['name']}")
    probe, what = container["startupProbe"], f"{container['name']} starts"
    if "exec" in probe:
        until(what, lambda: run_in(pod, spec, container, probe["exec"]["command"]))
    else:
        until(what, lambda: get(pod, probe["httpGet"]["port"], probe["httpGet"]["path"]))


def stop_pod(pod: Host, spec: Any) -> None:
    for container in spec["containers"] + spec["initContainers"]:
        if "lifecycle" in container:
            run_in(pod, spec, container, container["lifecycle"]["preStop"]["exec"]["command"])
        pod.sh(f"systemctl stop container-{container['name']}")


def run_in(pod: Host, spec: Any, container: Any, command: list[str], mode: str = "-pType=oneshot") -> bool:
    """Runs a command with a container's user, variables and volumes, by default to its end. Raises if it fails."""
    security = spec["securityContext"] | container["securityContext"]
    options = [mode, "-pProtectSystem=strict", "-pReadOnlyPaths=/run"]
    for mount in container["volumeMounts"]:
        kind = "BindReadOnlyPaths" if mount.get("readOnly") else "BindPaths"
        options.append(f"-p{kind}={FOLDER}/volumes/{mount['name']}:{mount['mountPath']}")
    for variable in container.get("env", []):
        value = variable.get("value") or {"status.podIP": pod.address}[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        options.append(f"--setenv={variable['name']}={value}")
    user = "--reuid {runAsUser} --regid {runAsGroup} --groups {fsGroup}".format(**security)
    pod.sh(f"systemd-run {shlex.join(options)} setpriv {user} --no-new-privs --bounding-set -all {shlex.join(command)}")
    return True
