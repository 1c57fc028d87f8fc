"""Reads the `console` blocks of the manual, and compares the output that they show with the real one.

A line that begins with `$ ` is a command, and the lines after it are its whole output. These may differ: white space,
durations, times, numbers of three or more digits, and serial numbers. `…` stands for any text, and on a line of its own for any
lines. A command without shown output may print anything.
"""

import re

VARYING = re.compile(
    r"\d{4}-\d\d-\d\d[ T][\d:.]+Z?"  # a time
    r"|\b\d+(\.\d+)? ?(µs|ms|s|min|m|h|d)\b"  # a duration
    r"|\b[0-9a-f]{16,}\b"  # a serial number
    r"|(?<![\w.:-])(\d{1,3}(,\d{3})+|\d{3,})(?![\w:-]|\.\d)"  # a count, but no part of an address
)


def steps(block: str) -> list[tuple[str, str]]:
    """Each command of a block, with the output that is shown for it."""
    parts = [part.partition("\n") for part in re.split(r"(?m)^\$ ", block)[1:]]
    return [(command, shown) for command, _, shown in parts]


def matches(shown: str, printed: str) -> bool:
    if not shown.strip():
        return True
    pattern = "".join(r"(.*\n)*" if line == "…" else line_pattern(line) for line in plain(shown))
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in plain(printed))) is not None


def line_pattern(line: str) -> str:
    return ".*".join(map(re.escape, line.split("…"))) + r"\n"


def plain(text: str) -> list[str]:
    return [" ".join(line.split()) for line in VARYING.sub("#", text).splitlines() if line.strip()]
