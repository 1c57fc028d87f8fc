"""Builds a fleet by the manual's commands, and lives in it: events are drawn from a seed, and a judge reads what clients saw.

    life.py FIRST..END    the seeds from FIRST to before END, one after the other

`.ci/release life` runs this, and names the programs in PHALANX and RELEASED_PHALANX. A seed fixes the events of each lane and their
pauses. It does not fix the machine's timing, so a race may need several runs.
"""

import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import life_administration as administration
import life_events as events
import life_judge as judge
import life_odd_hosts as odd_hosts
import package
from hosts import Failed, at_once, boot_all, isolated
from life_fleet import ADDRESSES, Fleet
from life_history import Fact, clock

SPAN = 180  # seconds, in which events begin
JOURNAL_BEFORE, JOURNAL_AFTER = 45, 10  # seconds around a finding

Kinds = dict[str, Callable[[events.Event], None]]


def orders(*backends: str) -> Kinds:
    drain = partial(events.drain, backends=list(backends))
    return {"drain": drain, "roll": partial(events.roll, backends=list(backends)), "write": events.write}


# Each lane has one event at a time, after a pause of up to so many seconds. The lanes run side by side.
LANES: dict[str, tuple[float, Kinds]] = {
    "hosts": (15, {"reboot": events.reboot, "power cut": events.cut_power, "upgrade": events.upgrade}),
    "balancers": (
        20,
        {
            "reload": events.reload_balancer,
            "restart": events.restart_balancer,
            "stop": events.stop_balancer,
            "deploy": events.deploy_nginx,
        },
    ),
    "odd hosts": (30, {"suspend": odd_hosts.suspend, "hung disk": odd_hosts.hang_disk, "full disk": odd_hosts.fill_disk}),
    "sites": (200, {"cut": events.cut_zone, "lost zone": events.lose_zone}),
    "workstation": (
        30,
        {
            "added or retired": administration.add_or_retire,
            "new zone": administration.add_zone,
            "renewal": administration.renew_operator,
            "CRL": administration.publish_crl,
            "revocation": administration.revoke_and_readmit,
            "new issuer": administration.replace_issuer,
            "new root": administration.replace_root,
        },
    ),
    "some orders": (4, orders("web-1", "web-3")),
    "other orders": (4, orders("web-2", "web-4")),
}


def run_lane(fleet: Fleet, seed: int, lane: str) -> list[str]:
    """Returns the kinds of its events. A lane ends at an event that cannot be completed."""
    pause_max, kinds = LANES[lane]
    draw = Random(f"{seed} {lane}")
    end = time.time() + SPAN
    done: list[str] = []

    while time.time() + (pause := draw.uniform(0, pause_max)) < end:
        time.sleep(pause)
        kind = draw.choice(list(kinds))
        done.append(kind)
        try:
            kinds[kind](events.Event(fleet, kind, Random(draw.random())))
        except (Failed, OSError) as failure:  # a host that another lane has lost has no files
            hosts = [name for name in ADDRESSES if name in str(failure).splitlines()[0].replace(",", " ").split()]
            fleet.history.report(f"the event `{kind}` can be completed", time.time(), str(failure), *hosts)
            break
    return done


def live(seed: int, packages: Path, home: Path, group: Path) -> int:
    begun = time.time()
    fleet = Fleet(boot_all(ADDRESSES, home, group), packages)
    at_once(fleet.nodes, partial(odd_hosts.prepare, folder=packages))
    fleet.build()
    at_once(fleet.nodes, odd_hosts.check_prepared)
    judge.check_recovery(fleet)
    watcher = judge.Watcher(fleet)

    with ThreadPoolExecutor(len(LANES)) as pool:
        kinds = Counter(kind for lane in pool.map(partial(run_lane, fleet, seed), LANES) for kind in lane)

    judge.check_recovery(fleet)
    watcher.stop()
    judge.check_drains(fleet)
    judge.check_requests(fleet)

    counts = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
    proofs = sum(span.fact is Fact.DRAINED for span in fleet.history.spans)
    summary = f"seed {seed}, {time.time() - begun:.0f} s: {counts}; {proofs} proven drains, {len(fleet.traffic.arrivals)} requests"
    if not fleet.history.findings:
        print(f"ok  {summary}", flush=True)
        return 0

    explain(fleet)
    print(f"FAILED {summary}\nrepeat it with: PHALANX_SIM_SEEDS={seed}..{seed + 1} .ci/release life", flush=True)
    return 1


def explain(fleet: Fleet) -> None:
    findings = sorted(fleet.history.findings, key=lambda finding: finding.at)
    print("==> the events")
    for span in fleet.history.spans:
        if span.fact is Fact.EVENT:
            print(clock(span.start), *span.subjects)

    first_by_host = {name: finding.at for finding in reversed(findings) for name in finding.hosts}
    for name, at in first_by_host.items():
        window = f"--since @{at - JOURNAL_BEFORE:.0f} --until @{at + JOURNAL_AFTER:.0f}"
        with suppress(Failed):
            journal = fleet.hosts[name].sh(f"journalctl --utc -o short-precise -t phalanx -t systemd {window}")
            print(f"==> the journal of {name}\n{journal}")

    for finding in findings:
        print(f"==> broken at {clock(finding.at)}, {finding.broken}\n{finding.text}")


def main(seeds: str) -> int:
    first, end = map(int, seeds.split(".."))
    with tempfile.TemporaryDirectory(prefix="phalanx-packages-") as packages:
        package.build(Path(packages, "released"), 1, "RELEASED_PHALANX")
        package.build(Path(packages, "new"), 2)
        odd_hosts.build(Path(packages))
        codes = [isolated(sys.executable, "-B", __file__, str(seed), packages) for seed in range(first, end)]
    return int(any(codes))


if __name__ == "__main__":
    if os.getpid() == 1:
        sys.exit(live(int(sys.argv[1]), *map(Path, sys.argv[2:])))
    if len(sys.argv) != 2 or not {"PHALANX", "RELEASED_PHALANX"} <= os.environ.keys():
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1]))
