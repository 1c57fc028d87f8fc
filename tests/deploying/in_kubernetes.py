"""Follows the sections of docs/containers.md on Kubernetes, and takes both manifests through a cluster's events."""

import json
import re
import time
from functools import partial
from typing import Any

import engines
from hosts import ROOT, Host, expect, until
from pages import Page
from scenes import DRAINED, check_drain, scene
from traffic import ALL, Service, all_use

EDGE = "deployment/phalanx-edge"
BACKENDS = ALL - {DRAINED}


class Pods:
    def __init__(self, desk: Host, node: Host, operator: Host) -> None:
        self.desk, self.node, self.operator = desk, node, operator

    def copy_manifests(self) -> None:
        """Gives the node the images under the names that the manifests have."""
        tags = ["haproxy:3.2", "pause:local"]
        for manifest in "kubernetes.yaml", "kubernetes-library.yaml":
            text = (ROOT / "contrib" / manifest).read_text()
            self.desk.path(manifest).write_text(text)
            for tag, image in re.findall(r"(registry\.example/([\w-]+):\S+)", text):
                self.desk.sh(f"docker tag {image} {tag}")
                tags.append(tag)
        engines.copy_images(self.desk, " ".join(tags), self.node, "ctr -n k8s.io images import")

    def get(self, what: str) -> Any:
        return json.loads(self.desk.sh(f"kubectl get {what} -o json"))

    def service(self, name: str) -> Service:
        return Service(name, self.get(f"service {name}")["spec"]["clusterIP"])

    def pods(self, app: str = "phalanx-edge") -> list[Any]:
        return list(self.get(f"pods -l app={app}")["items"])

    def settle(self, count: int = 3, app: str = "phalanx-edge") -> None:
        """Waits until there are exactly that many pods, and all are ready."""

        def is_ready(pod: Any) -> bool:
            conditions = {it["type"]: it["status"] for it in pod["status"].get("conditions", [])}
            return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

        until(f"{count} pods are ready", lambda: [is_ready(pod) for pod in self.pods(app)] == [True] * count)

    def roll(self, command: str, workload: str = EDGE) -> None:
        self.desk.sh(f"kubectl rollout {command} {workload}; kubectl rollout status {workload}")

    def restarts(self) -> int:
        statuses = [pod["status"].get(kind, []) for pod in self.pods() for kind in ("initContainerStatuses", "containerStatuses")]
        return sum(int(status["restartCount"]) for of_pod in statuses for status in of_pod)

    def follow_agents(self, page: Page) -> None:
        page.follow("Kubernetes")
        self.settle()
        self.edge = [self.service("phalanx-edge")]
        until("the Service answers", lambda: all_use(BACKENDS, self.edge))

        listed = self.operator.sh("phalanx balancers")
        for pod in self.pods():
            expect(f"pod {pod['metadata']['name']}" in listed, f"each row names its pod: {listed}")

    def go_through_events(self) -> None:
        with scene("a rollout", self.edge, BACKENDS):
            self.roll("restart")
            self.settle()
        check_drain(self.operator)

        with scene("an undone rollout", self.edge, BACKENDS):
            self.roll_out_a_mistake()
            self.roll("undo")
            self.settle()
        check_drain(self.operator)

        with scene("a renewed token, and scaling up and down", self.edge, BACKENDS):
            self.renew_token()
            for count in 5, 3:
                self.desk.sh(f"kubectl scale {EDGE} --replicas {count}")
                self.settle(count)
        check_drain(self.operator)

        for program in "phalanx", "haproxy":
            with scene(f"a killed container of {program}", self.edge, BACKENDS, may_fail=program == "haproxy"):
                self.kill(program)
            check_drain(self.operator)

        with scene("a pod that is deleted by force", self.edge, BACKENDS, may_fail=True):
            self.desk.sh(f"kubectl delete pod {self.pods()[0]['metadata']['name']} --force --grace-period 0")
            self.settle()
        check_drain(self.operator, may_need_forget=True)

        self.reboot()
        check_drain(self.operator)

    def roll_out_a_mistake(self) -> None:
        """The new pod's HAProxy never starts."""
        patch = {"spec": {"template": {"spec": {"volumes": [{"name": "config", "configMap": {"name": "typo"}}]}}}}
        self.desk.sh(f"""
            sed '/^---/,$d; s/name: phalanx-edge/name: typo/; s/maxconn/maxcon/' kubernetes.yaml | kubectl apply -f -
            kubectl patch {EDGE} -p '{json.dumps(patch)}'
        """)
        until("HAProxy has failed", self.restarts)

    def renew_token(self) -> None:
        self.desk.sh("""
            phalanx token --group pods --zone fra --for 90d --uses 500 --out second.token
            kubectl create secret generic phalanx-token --from-file=token=second.token --dry-run=client -o yaml | kubectl apply -f -
        """)

    def kill(self, program: str) -> None:
        restarts = self.restarts()
        self.node.sh(f"pkill -KILL --oldest --exact {program}")
        until("the container restarts", lambda: self.restarts() > restarts)
        self.settle()

    def reboot(self) -> None:
        """The node loses power, and misses a drain. Afterwards, the fleet's first answers are late."""
        self.node.power_off()
        self.operator.sh("phalanx drain web-3")
        restarts = self.restarts()

        with scene("a reboot of the node", self.edge, BACKENDS - {"web-3"}, may_fail=True):
            self.node.boot()
            self.node.sh("""
                nft 'table inet late { chain late { type filter hook forward priority 0; udp dport 7946 drop; }; }'
                until pgrep --exact phalanx; do sleep 0.1; done
                sleep 4
                nft delete table inet late
            """)
            until("the pods restart", lambda: self.restarts() >= restarts + 6)
            self.settle()
        self.operator.sh("phalanx undrain web-3 --wait 60")

    def check_departure(self) -> None:
        self.desk.sh("kubectl delete -f kubernetes.yaml")
        self.settle(0)
        check_drain(self.operator)

        time.sleep(3)  # the last connections close
        counter = "table inet dials { chain dials { type filter hook prerouting priority 0; udp dport 7946 counter; }; }"
        self.node.sh(f"nft '{counter}'; sleep 10")
        counted = self.node.sh("nft list table inet dials")
        expect("packets 0 " in counted, f"nobody dials a pod that has left: {counted}")
        print("ok  the pods that have left are neither dialled nor listed", flush=True)

    def follow_program(self, page: Page) -> None:
        create_ca, issue, start = page.blocks("A program in Kubernetes")
        for block in create_ca, issue, start:
            page.run(*block)
        fronts = [self.service("proxy")]
        until("the proxies serve", lambda: all_use({"web-1", "web-2"}, fronts))
        self.desk.sh(f"kubectl exec proxy-1 -- phalanx drain {DRAINED} --wait 60")

        with scene("a program's renewed Secret", fronts, {"web-2"}):
            before = {pod: self.certificate_of(pod) for pod in ["proxy-0", "proxy-1", "proxy-2"]}
            page.run(*issue)
            for pod, old in before.items():
                until(f"{pod} has its new certificate", partial(self.has_other_certificate, pod, old))

        with scene("a program's rolling update", fronts, {"web-2"}):
            self.roll("restart", "statefulset/proxy")
            self.settle(app="proxy")
        listed = self.desk.sh(f"kubectl exec proxy-0 -- sh -ec 'phalanx backends; phalanx drain {DRAINED} --wait 60'")
        expect("1 drained, 1 ready" in listed, f"the new pods have the state: {listed}")

    def certificate_of(self, pod: str) -> str:
        info = json.loads(self.desk.sh(f"kubectl exec {pod} -- phalanx info --json"))["info"]
        return str(info["certificate_end"])

    def has_other_certificate(self, pod: str, old: str) -> bool:
        return self.certificate_of(pod) != old
