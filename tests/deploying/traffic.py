"""The backends and their clients, which run in the test's own network namespace."""

import threading
import time
from collections.abc import Iterable
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

from hosts import LIMIT, Failed, Host, expect, run

BACKENDS = {"10.1.1.1": "web-1", "10.1.1.2": "web-2", "10.2.1.3": "web-3", "10.2.1.4": "web-4"}
ALL = set(BACKENDS.values())
REQUESTS_MAX = 5_000  # of each client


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


def get(host: Host, port: int, path: str, timeout: float = LIMIT) -> str:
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


def all_use(backends: set[str], balancers: Iterable[Host], port: int = 80) -> bool:
    """Whether each balancer sends requests to exactly these backends."""
    return all({get(host, port, "/") for _ in range(24)} == backends for host in balancers)


class Clients:
    """Keeps one request open at each balancer."""

    def __init__(self, balancers: Iterable[Host]) -> None:
        self.answers: list[tuple[float, str]] = []  # the start of each request, and its backend or error
        self.done = threading.Event()
        self.threads = [threading.Thread(target=self.request, args=[host], daemon=True) for host in balancers]
        for thread in self.threads:
            thread.start()

    def request(self, host: Host) -> None:
        for _ in range(REQUESTS_MAX):
            begun = time.monotonic()
            try:
                self.answers.append((begun, get(host, 80, "/slow")))
            except Failed as failure:
                self.answers.append((begun, str(failure)))
            if self.done.is_set():
                return

    def stop(self) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join()

    def since(self, start: float) -> set[str]:
        return {answer for begun, answer in self.answers if begun >= start}
