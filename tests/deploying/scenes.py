"""Puts balancers in containers through one event at a time, under traffic and with a standing drain."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from hosts import Failed, Host, expect, until
from traffic import ALL, Clients, Front, all_use

DRAINED = "web-1"


@contextmanager
def scene(name: str, fronts: Sequence[Front], backends: set[str], may_fail: bool = False) -> Iterator[None]:
    """Checks that the fronts use only these backends meanwhile. Requests may fail only if the event kills a balancer."""
    begun = time.monotonic()
    clients = Clients(fronts)
    try:
        yield
        until(f"all serve after {name}", lambda: all_use(backends, fronts))
    finally:
        clients.stop()

    answers = [answer for _, answer in clients.answers]
    failures = [answer for answer in answers if answer not in ALL]
    expect(set(answers) & ALL <= backends, f"no request reaches a drained backend during {name}")
    expect(may_fail or not failures, f"no request fails during {name}: {failures[:5]}")
    print(f"ok  {name}: {len(failures)} of {len(answers)} requests failed, {time.monotonic() - begun:.0f} s", flush=True)


def check_drain(operator: Host, may_need_forget: bool = False) -> None:
    """A further drain must succeed, or else name the one step after which it does."""
    drain = "phalanx drain web-2 --strict --wait"
    try:
        said = operator.sh(f"{drain} {20 if may_need_forget else 60}")
    except Failed as failure:
        steps = set(re.findall(r"phalanx forget [\w.-]+", str(failure)))
        expect(may_need_forget and len(steps) == 1, f"the drain succeeds, or names one step: {failure}")
        said = operator.sh(f"{steps.pop()}; {drain} 60")
        print("ok  the drain names a lost pod, and succeeds once that is forgotten", flush=True)

    expect("departed" not in said, f"the drain lists no pod that has left: {said}")
    operator.sh("phalanx undrain web-2 --wait 60")
