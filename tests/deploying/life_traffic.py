"""Backends and clients that record what they see: short requests, and WebSockets that last a few seconds."""

import base64
import hashlib
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import traffic
from hosts import Failed, Host, expect
from life_history import Fact, History

REQUEST_PAUSE = 0.1  # seconds
MESSAGE_PAUSE = 0.25
MESSAGES = 12  # of one WebSocket
ANSWER_MAX = 10  # seconds
DEPLOY_TIME = 2
CALLS_MAX = 10_000  # of each client

# RFC 6455: the sample key, the constant of the handshake, and the text "x" from a client and from a server.
WEBSOCKET_KEY = "dGhlIHNhbXBsZSBub25jZQ=="
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
MASKED_FRAME = b"\x81\x81\0\0\0\0x"
PLAIN_FRAME = b"\x81\x01x"


@dataclass(frozen=True)
class Arrival:
    at: float
    backend: str
    sender: str  # an address


@dataclass(frozen=True)
class FailedCall:
    start: float
    end: float
    balancer: str
    error: str


class Traffic:
    def __init__(self, history: History) -> None:
        self.history = history
        self.arrivals: list[Arrival] = []
        self.failures: list[FailedCall] = []
        Backend.traffic = self
        traffic.start_backends(Backend)

    def start_clients(self, balancer: Host) -> None:
        """The clients stop at `stop_clients`, or after `CALLS_MAX` calls."""
        service = self.history.begin(Fact.IN_SERVICE, balancer.name)

        def repeat(call: Callable[[Host], object]) -> None:
            for _ in range(CALLS_MAX):
                start = time.time()
                if start > service.end:
                    return
                try:
                    call(balancer)
                except (Failed, OSError) as error:
                    self.failures.append(FailedCall(start, time.time(), balancer.name, str(error)))
                time.sleep(REQUEST_PAUSE)

        for call in request, chat:
            threading.Thread(target=repeat, args=[call], daemon=True).start()

    def stop_clients(self, balancer: Host) -> None:
        self.history.find(Fact.IN_SERVICE, balancer.name)[-1].close()


class Backend(traffic.Backend):
    traffic: Traffic

    def do_GET(self) -> None:
        if self.path == "/chat":
            self.echo()
            return

        if self.path == "/deploy":  # a roll's `--run`
            with self.traffic.history.during(Fact.DRAINED, self.name()):
                time.sleep(DEPLOY_TIME)
        elif self.path != "/ready":
            self.record()
        super().do_GET()

    def echo(self) -> None:
        self.record()
        digest = hashlib.sha1(f"{self.headers['Sec-WebSocket-Key']}{WEBSOCKET_GUID}".encode()).digest()
        head = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        self.wfile.write(f"{head}Sec-WebSocket-Accept: {base64.b64encode(digest).decode()}\r\n\r\n".encode())

        while self.rfile.read(len(MASKED_FRAME)):
            self.record()
            self.wfile.write(PLAIN_FRAME)

    def record(self) -> None:
        self.traffic.arrivals.append(Arrival(time.time(), self.name(), self.client_address[0]))


def request(balancer: Host) -> str:
    return traffic.get(balancer, 80, "/", ANSWER_MAX)


def chat(balancer: Host) -> None:
    head = "GET /chat HTTP/1.1\r\nHost: shop\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    with socket.create_connection((balancer.address, 80), ANSWER_MAX) as connection, connection.makefile("rb") as answers:
        connection.sendall(f"{head}Sec-WebSocket-Key: {WEBSOCKET_KEY}\r\n\r\n".encode())
        status = answers.readline()
        expect(b" 101 " in status, f"a WebSocket, not {status!r}")
        while answers.readline().strip():
            pass

        for _ in range(MESSAGES):
            connection.sendall(MASKED_FRAME)
            expect(answers.read(len(PLAIN_FRAME)) == PLAIN_FRAME, "the WebSocket stays open")
            time.sleep(MESSAGE_PAUSE)
