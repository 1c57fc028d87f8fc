"""Runs the shell blocks of a page on test hosts. The line above each block names them:

<!-- on: lb-* ops-fra -->               on these hosts at once
<!-- on: lb-*; in turn -->              on one after the other
<!-- on: lb-1; fails with: floor -->    it must exit with code 1, and print that text
"""

import re
import time
from fnmatch import fnmatch

from hosts import ROOT, Failed, Host, at_once, expect


class Page:
    def __init__(self, name: str, hosts: dict[str, Host]) -> None:
        self.name, self.hosts, self.text = name, hosts, (ROOT / name).read_text()
        self.unread = [section for section in self.text.split("\n## ") if "```sh" in section]

    def follow(self, heading: str) -> None:
        """Runs the next section that has commands, which must have this heading."""
        section, begun = self.unread.pop(0), time.monotonic()
        expect(section.startswith(f"{heading}\n"), f"the next section of {self.name} is {heading}")
        for above, code in re.findall(r"([^\n]*)\n```sh\n(.*?)\n```", section, re.DOTALL):
            self.run(above, code)
        print(f"ok  {self.name}, {heading}: {time.monotonic() - begun:.0f} s", flush=True)

    def run(self, above: str, code: str) -> None:
        mark = re.fullmatch(r"<!-- on: ([^;]+)(; in turn)?(?:; fails with: (.+))? -->", above)
        hosts = [host for name in mark[1].split() for host in self.hosts.values() if fnmatch(host.name, name)] if mark else []
        if not mark or not hosts:
            raise Failed(f"{self.name} names no host above this block:\n{code}")
        if mark[2] or mark[3]:
            for host in hosts:
                output = host.sh(code, 1 if mark[3] else 0)
                expect((mark[3] or "") in output, f"{mark[3]} in {output}")
        else:
            at_once(hosts, lambda host: host.sh(code))

    def finish(self) -> None:
        expect(not self.unread, f"every section of {self.name} was run")
