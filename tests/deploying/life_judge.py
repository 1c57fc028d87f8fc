"""Judges a life by five properties. The first two rest only on what the clients and the backends saw.

1. After a drain has succeeded, and has named no old worker, the backend gets nothing until its undrain.
2. No request fails at a running balancer.
3. Soon after the events end, every node lists every balancer and has every confirmed write, and every operator can drain.
4. No node says for over 5 s that all is well while a balancer is out of its sight, silent or disobeys. No critical alert fires.
5. A host that wakes has no record that has expired during its sleep. Its event checks that.
"""

import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from hosts import Failed, Host, at_once, expect, until
from life_fleet import ADDRESSES, Fleet, conditions_at
from life_history import Fact, History, Span, clock
from traffic import BACKENDS, get

SOON = 45  # seconds
NOTICE_TIME = 5  # seconds, in which a node must notice that a balancer is out of its sight, silent or disobeys
RELOAD_TIME = 3  # seconds, in which a deploy of nginx takes effect
ALERT_DELAY = 15  # seconds, for a scrape and an evaluation
LOOK_PAUSE = 0.7  # seconds between two looks, each at one node
PARTITION_ALERTS = {"PhalanxViewsDiffer", "PhalanxZoneUnreachable", "PhalanxNodeIsolated"}
HOST_AT = {address: name for name, address in ADDRESSES.items()}


def check_drains(fleet: Fleet) -> None:
    late = defaultdict(list)
    for arrival in fleet.traffic.arrivals:
        sender = HOST_AT[arrival.sender]
        for drained in fleet.history.find(Fact.DRAINED, arrival.backend):
            if drained.covers(arrival.at, arrival.at) and not is_excused(fleet.history, sender, arrival.at, drained):
                late[sender, arrival.backend, drained.start].append(arrival.at)

    for (sender, backend, start), times in late.items():
        text = f"{backend} was drained at {clock(start)}, and got {len(times)} requests from {sender} until {clock(times[-1])}"
        fleet.history.report("1: drained", times[0], text, sender)


def is_excused(history: History, sender: str, at: float, drained: Span) -> bool:
    """The limits that drain-proof.md states."""
    # "Removing the `include` undoes the drains that this balancer has confirmed. While its agent is cut off, those still count."
    # The second sentence is a known fault: `a_silent_agent_confirms_no_drain_after_its_nginx_has_lost_the_include`.
    for deploy in history.find(Fact.OWN_UPSTREAM, sender):
        noticed_at = deploy.start + RELOAD_TIME
        could_not_retract = any(cut.covers(noticed_at, drained.start) for cut in history.find(Fact.CUT_OFF, sender))
        if deploy.covers(at, at) and (drained.start < noticed_at or could_not_retract):
            return True

    # "If no peer admits the agent within about 8 s, the balancer starts with the files that it had."
    for down in history.find(Fact.DOWN, sender):
        has_missed_drain = down.covers(drained.start, drained.start)
        revocations = history.find(Fact.REVOKED, sender)
        if has_missed_drain and any(revoked.covers(min(down.end, at), at) for revoked in revocations):
            return True
    return False


def check_requests(fleet: Fleet) -> None:
    failed = defaultdict(list)
    for call in fleet.traffic.failures:
        is_served = any(span.covers(call.start, call.end) for span in fleet.history.find(Fact.IN_SERVICE, call.balancer))
        if is_served and not fleet.history.meets(Fact.DOWN, call.balancer, call.start, call.end):
            failed[call.balancer].append(call)

    for balancer, calls in failed.items():
        text = f"{len(calls)} calls failed at {balancer} until {clock(calls[-1].end)}; the first: {calls[0].error}"
        fleet.history.report("2: no request fails", calls[0].start, text, balancer)


def check_recovery(fleet: Fleet) -> None:
    """Also run before the first event, since renewals can hide a fleet that has never been whole."""
    balancers = {host.name: "ok" for host in fleet.named("lb-")}

    def has_recovered(node: Host) -> bool:
        listed = conditions_at(node)
        expect(listed == balancers, f"{node.name} lists {balancers}, and not {listed}")

        written = fleet.history.confirmed_writes
        records = node.sh("phalanx get notes") if written else ""
        missing = [key for key in written if key not in records]
        expect(not missing, f"{node.name} has the confirmed writes {missing}")
        return True

    def report_failure(node: Host, check: Callable[[], object]) -> None:
        try:
            check()
        except Failed as failure:
            fleet.history.report("3: recovered", time.time(), str(failure), node.name)

    at_once(fleet.nodes, lambda node: report_failure(node, lambda: until("recovery", partial(has_recovered, node), SOON)))
    for operator in fleet.named("ops-"):
        report_failure(operator, partial(drain_once, fleet, operator))


def drain_once(fleet: Fleet, operator: Host) -> None:
    operator.sh(f"phalanx undrain {' '.join(BACKENDS.values())} || [ $? = 1 ]")
    operator.sh(f"phalanx drain web-1 --wait {SOON}")
    with fleet.history.during(Fact.DRAINED, "web-1"):
        time.sleep(1)
    operator.sh(f"phalanx undrain web-1 --wait {SOON}")


class Watcher:
    """Reads the nodes' summaries in turn, and the alerts of a real Prometheus, until it is stopped."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.known: dict[str, set[str]] = defaultdict(set)  # the balancers that each node has listed
        self.reported: set[object] = set()
        self.is_over = threading.Event()

        targets = [f"{address}:9946" for name, address in ADDRESSES.items() if name != "workstation"]
        settings = {
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": ["/usr/share/phalanx/alerts.yml"],
            "scrape_configs": [{"job_name": "phalanx-edge", "static_configs": [{"targets": targets}]}],
        }
        fleet.desk.path("/etc/prometheus/prometheus.yml").write_text(json.dumps(settings))
        fleet.desk.sh("systemctl restart prometheus")
        self.thread = threading.Thread(target=self.watch, daemon=True)
        self.thread.start()

    def watch(self) -> None:
        while True:
            for node in list(self.fleet.nodes):
                if self.is_over.wait(LOOK_PAUSE):
                    return
                with suppress(Failed):  # an event has stopped it
                    self.look_at(node)

    def look_at(self, node: Host) -> None:
        start = time.time() - NOTICE_TIME
        top = node.ask("top")
        end = time.time()
        listed = {balancer["node_id"] for balancer in top["balancers"]}
        gone = self.known[node.name] - listed
        self.known[node.name] |= listed
        if top["summary"]["level"] != "ok":
            return

        if troubled := self.troubled_balancers(node, gone, start, end) & self.known[node.name]:
            text = f"{node.name} misses the trouble at {sorted(troubled)}, and says: {top['summary']['text']}"
            self.report_once(node.name, "4: all is well", text, node.name)

    def troubled_balancers(self, node: Host, gone: set[str], start: float, end: float) -> set[str]:
        """The balancers that were silent, disobeyed or were out of the node's sight for all of this time."""
        history = self.fleet.history
        cuts = [span for span in history.spans if span.fact is Fact.CUT_OFF and span.covers(start, end)]

        troubled = set()
        for name in (balancer.name for balancer in self.fleet.named("lb-")):
            is_served = any(span.covers(start, end) for span in history.find(Fact.IN_SERVICE, name))
            is_running = is_served and not history.meets(Fact.DOWN, name, start, end)
            is_apart = any((node.name in cut.subjects) != (name in cut.subjects) for cut in cuts)
            is_silent = any(span.covers(start, end) for span in history.find(Fact.SILENT, name))
            if is_silent or (is_running and (is_apart or name in gone)):
                troubled.add(name)
        return troubled

    def report_once(self, key: object, broken: str, text: str, *hosts: str) -> None:
        if key not in self.reported:
            self.reported.add(key)
            self.fleet.history.report(broken, time.time(), text, *hosts)

    def stop(self) -> None:
        expect(self.thread.is_alive(), "the summaries were read until the end")
        self.is_over.set()
        query = "ALERTS{severity='critical',alertstate='firing'}[1h]"
        for series in json.loads(get(self.fleet.desk, 9090, f"/api/v1/query?query={query}"))["data"]["result"]:
            labels = series["metric"]
            node = labels.get("node_id", "")
            first_fired = series["values"][0][0]
            if not is_alert_expected(self.fleet.history, labels["alertname"], first_fired):
                self.fleet.history.report("4: no critical alert", first_fired, str(labels), *filter(None, [node]))


def is_alert_expected(history: History, alert: str, at: float) -> bool:
    """A cut is no routine event."""
    since = at - ALERT_DELAY
    is_cut = any(span.fact is Fact.CUT_OFF and span.meets(since, at) for span in history.spans)
    return is_cut and alert in PARTITION_ALERTS
