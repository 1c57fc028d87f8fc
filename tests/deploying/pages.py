"""Runs the `sh` and `console` blocks of a page on test hosts. The line above each block names them:

<!-- on: lb-* ops-fra -->                          on these hosts at once
<!-- on: lb-*; in turn -->                         on one after the other
<!-- on: lb-1; fails -->                           it must exit with code 1
<!-- on: lb-1; repeated until it matches -->       as by a reader who waits for the output that is shown
"""

import re
import time
from fnmatch import fnmatch
from functools import partial

import transcript
from hosts import ROOT, Failed, Host, at_once, expect, until

BLOCK = re.compile(r"([^\n]*)\n```(sh|console)\n(.*?)\n```", re.DOTALL)
MARK = re.compile(r"<!-- on: ([^;]+)(?:; (in turn|fails|repeated until it matches))? -->")


class Page:
    def __init__(self, name: str, hosts: list[Host]) -> None:
        self.name, self.hosts, self.text = name, hosts, (ROOT / name).read_text()
        self.unread = [section for section in self.text.split("\n## ") if "<!-- on: " in section]

    def follow(self, heading: str) -> None:
        """Runs the next section that has commands, which must have this heading."""
        begun = time.monotonic()
        for block in self.blocks(heading):
            self.run(*block)
        print(f"ok  {self.name}, {heading}: {time.monotonic() - begun:.0f} s", flush=True)

    def blocks(self, heading: str) -> list[tuple[str, str, str]]:
        """Takes the blocks of the next section, for a caller that acts between them as the page's text says."""
        section = self.unread.pop(0)
        expect(section.startswith(f"{heading}\n"), f"the next section of {self.name} is {heading}")
        return BLOCK.findall(section)

    def run(self, above: str, language: str, code: str) -> None:
        mark = MARK.fullmatch(above)
        hosts = [host for name in mark[1].split() for host in self.hosts if fnmatch(host.name, name)] if mark else []
        if not mark or not hosts:
            raise Failed(f"{self.name} names no host above this block:\n{code}")
        steps = transcript.steps(code) if language == "console" else [(code, "")]
        action = partial(run_steps, steps=steps, manner=mark[2])
        if mark[2] == "in turn":
            for host in hosts:
                action(host)
        else:
            at_once(hosts, action)

    def finish(self) -> None:
        expect(not self.unread, f"every section of {self.name} was run")


def fleet_page(hosts: list[Host]) -> Page:
    """The part of docs/deploying.md that sets up the fleet in two zones."""
    page = Page("docs/deploying.md", hosts)
    page.blocks("Three hosts")
    return page


def run_steps(host: Host, steps: list[tuple[str, str]], manner: str | None) -> None:
    for command, shown in steps:
        attempt = partial(run_step, host, command, shown, 1 if manner == "fails" else 0)
        if manner == "repeated until it matches":
            until(command, attempt)
        else:
            attempt()


def run_step(host: Host, command: str, shown: str, code: int) -> bool:
    printed = host.sh(f"exec 2>&1\n{command}", code)
    expect(transcript.matches(shown, printed), f"on {host.name}, `{command}` prints\n{shown}\nbut it printed\n{printed}")
    return True
