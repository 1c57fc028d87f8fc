"""Follows the first part of docs/deploying.md on test hosts of its own. follow.py runs this under `isolated`."""

import shutil
import sys
from pathlib import Path

from balancers import start_balancer
from hosts import Host, at_once, boot_all, expect, until
from pages import Page
from traffic import ALL, all_use, start_backends

ADDRESSES = {"workstation": "10.0.0.1", **{f"lb-{n}": f"10.1.0.{n}" for n in range(1, 4)}}


def follow(package: Path, home: Path, group: Path) -> None:
    desk, *balancers = boot_all(ADDRESSES, home, group).values()
    page = Page("docs/deploying.md", [desk, *balancers])
    configure, fill, install, look, drain, undrain = page.blocks("Three hosts")
    start_backends()
    at_once(balancers, lambda host: start_balancer(host, page.text))

    shutil.copy(package, desk.path("."))
    page.run(*configure)
    page.run(*fill)
    for host in balancers:
        shutil.copytree(desk.path(host.name), host.path("."), dirs_exist_ok=True)

    page.run(*install)
    at_once(balancers, lambda host: host.sh("rm key.pem"))
    page.run(*look)
    expect(all_use(ALL, balancers), "the balancers use all backends")

    page.run(*drain)
    expect(all_use(ALL - {"web-1"}, balancers), "no balancer uses the drained backend")

    at_once(balancers, Host.shut_down)
    at_once(balancers, Host.boot)
    expect(all_use(ALL - {"web-1"}, balancers), "the balancers boot with the drain")

    page.run(*look)
    page.run(*undrain)
    until("web-1 is back", lambda: all_use(ALL, balancers))
    print("ok  docs/deploying.md, Three hosts", flush=True)


if __name__ == "__main__":
    follow(*map(Path, sys.argv[1:]))
