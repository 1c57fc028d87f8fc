"""The backends and their clients, which run in the test's own network namespace."""

import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Protocol

from hosts import LIMIT, Failed, expect, run

BACKENDS = {"10.1.1.1": "web-1", "10.1.1.2": "web-2", "10.2.1.3": "web-3", "10.2.1.4": "web-4"}
ALL = set(BACKENDS.values())
REQUESTS_MAX = 5_000  # of each client
REQUEST_LIMIT = 15  # seconds


class Front(Protocol):
    """A host with a balancer, or a Service of Kubernetes."""

    name: str
    address: str
    port: int


@dataclass
class Service:
    name: str
    address: str
    port: int = 80


class Backend(BaseHTTPRequestHandler):
    def name(self) -> str:
        return BACKENDS[self.connection.getsockname()[0]]

    def do_GET(self) -> None:
        name = self.name()
        if self.path == "/slow":
            time.sleep(0.3)  # so that drains and reloads meet open requests
        self.wfile.write(f"HTTP/1.0 200 OK\r\nContent-Length: {len(name)}\r\n\r\n{name}".encode())


class Server(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 512

    def handle_error(self, request: object, client_address: object) -> None:
        """HAProxy's checks reset their connections. The clients notice any other error."""


def start_backends(handler: type[Backend] = Backend) -> None:
    for address in BACKENDS:
        run("ip", "address", "add", f"{address}/8", "dev", "switch")
    threading.Thread(target=Server(("", 80), handler).serve_forever, daemon=True).start()


def get(host: Front, port: int, path: str, timeout: float = LIMIT) -> str:
    connection = HTTPConnection(host.address, port, timeout=timeout)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        expect(response.status == 200, f"status 200 from {host.name}, not {response.status}")
        return response.read().decode()
    except (OSError, HTTPException) as error:
        raise Failed(f"{host.name}:{port}{path}: {error!r}") from None
    finally:
        connection.close()


def all_use(backends: set[str], balancers: Iterable[Front]) -> bool:
    """Whether each balancer sends requests to exactly these backends."""
    return all({get(host, host.port, "/", REQUEST_LIMIT) for _ in range(24)} == backends for host in balancers)


class Clients:
    """Keeps one request open at each balancer."""

    def __init__(self, balancers: Iterable[Front]) -> None:
        self.answers: list[tuple[float, str]] = []  # the start of each request, and its backend or error
        self.done = threading.Event()
        self.threads = [threading.Thread(target=self.request, args=[host], daemon=True) for host in balancers]
        for thread in self.threads:
            thread.start()

    def request(self, host: Front) -> None:
        for _ in range(REQUESTS_MAX):
            begun = time.monotonic()
            try:
                self.answers.append((begun, get(host, host.port, "/slow", REQUEST_LIMIT)))
            except Failed as failure:
                self.answers.append((begun, str(failure)))
                time.sleep(0.1)  # or a closed port would use up the requests
            if self.done.is_set():
                return

    def stop(self) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join()

    def since(self, start: float) -> set[str]:
        return {answer for begun, answer in self.answers if begun >= start}
