"""The record of a life: what the test did, and when. Times are those of the wall clock, as in the journals."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum


class Fact(Enum):
    EVENT = "the subject is the event's description"
    DOWN = "the test has stopped a host's balancer"
    SILENT = "a host does not answer, or its balancer has stopped or cannot obey"
    BAD_DISK = "a host's disk hangs or is full"
    IN_SERVICE = "a balancer has clients"
    DRAINED = "a drain of a backend has succeeded without an old worker, and nobody has tried to cancel it"
    CUT_OFF = "a host hears no host that is not cut off with it"
    OWN_UPSTREAM = "an nginx may run without the generated file"
    REVOKED = "a node's peers may refuse it"


@dataclass
class Span:
    fact: Fact
    subjects: frozenset[str]
    start: float
    end: float = math.inf

    def close(self) -> None:
        self.end = time.time()

    def covers(self, start: float, end: float) -> bool:
        return self.start <= start and end <= self.end

    def meets(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end


@dataclass(frozen=True)
class Finding:
    broken: str  # the property
    at: float
    hosts: frozenset[str]
    text: str


class History:
    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.findings: list[Finding] = []
        self.confirmed_writes: dict[str, str] = {}

    def begin(self, fact: Fact, *subjects: str) -> Span:
        span = Span(fact, frozenset(subjects), time.time())
        self.spans.append(span)
        return span

    @contextmanager
    def during(self, fact: Fact, *subjects: str) -> Iterator[None]:
        span = self.begin(fact, *subjects)
        try:
            yield
        finally:
            span.close()

    def find(self, fact: Fact, subject: str) -> list[Span]:
        return [span for span in self.spans if span.fact is fact and subject in span.subjects]

    def meets(self, fact: Fact, subject: str, start: float, end: float) -> bool:
        return any(span.meets(start, end) for span in self.find(fact, subject))

    def report(self, broken: str, at: float, text: str, *hosts: str) -> None:
        self.findings.append(Finding(broken, at, frozenset(hosts), text))


def clock(at: float) -> str:
    return time.strftime("%H:%M:%S", time.gmtime(at)) + f".{int(at % 1 * 1000):03}"
