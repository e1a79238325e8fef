"""The load of writes.py: one thread with minimal HTTP clients, since it shares the cores with the servers."""

import json
import re
import selectors
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from statistics import median

from harness import WAIT_S_MAX, Failure, require

CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: (\d+)", re.I)


def post(host: str, path: str, body: object = None) -> bytes:
    text = "" if body is None else json.dumps(body)
    headers = f"host: {host}\r\ncontent-type: application/json\r\ncontent-length: {len(text)}\r\n"
    return f"POST {path} HTTP/1.1\r\n{headers}\r\n{text}".encode()


class Client:
    """A connection with one request in flight."""

    def __init__(self, port: int, requests: Iterator[bytes]) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.requests, self.received, self.sent_at = requests, b"", 0.0

    def send(self) -> bool:
        """Returns whether a request was left."""
        request = next(self.requests, b"")
        self.received, self.sent_at = b"", time.perf_counter()
        self.socket.sendall(request)
        return bool(request)

    def receive(self) -> bool:
        """Returns whether the response is complete."""
        data = self.socket.recv(65_536)
        require(data, "a server has closed its connection")
        self.received += data
        head, separator, body = self.received.partition(b"\r\n\r\n")
        if not separator:
            return False
        if not head.startswith(b"HTTP/1.1 200"):
            raise Failure(f"a request has failed: {self.received!r}")
        length = CONTENT_LENGTH.search(head)
        return len(body) >= int(length[1]) if length else body.endswith(b"0\r\n\r\n")


@dataclass
class Load:
    port: int
    #: The requests of each client.
    requests: Sequence[Iterator[bytes]]
    times_ms: list[float] = field(default_factory=list)
    #: Of each turn.
    rates: list[float] = field(default_factory=list)

    def run(self, seconds: float) -> list[float]:
        """Sends requests for so long, or until none is left. Returns the time of each in ms."""
        times_ms = []
        with ExitStack() as stack, selectors.DefaultSelector() as selector:
            clients = [Client(self.port, requests) for requests in self.requests]
            end = time.perf_counter() + seconds
            for client in clients:
                stack.enter_context(client.socket)
                if client.send():
                    selector.register(client.socket, selectors.EVENT_READ, client)
            while selector.get_map():
                events = selector.select(WAIT_S_MAX)
                require(events, "a server does not respond")
                for client in (key.data for key, _ in events):
                    if client.receive():
                        now = time.perf_counter()
                        times_ms.append((now - client.sent_at) * 1_000)
                        if now > end or not client.send():
                            selector.unregister(client.socket)
        return times_ms

    def add_turn(self, seconds: float) -> None:
        began = time.perf_counter()
        times_ms = self.run(seconds)
        self.rates.append(len(times_ms) / (time.perf_counter() - began))
        self.times_ms += times_ms

    def median_ms(self) -> float:
        return median(self.times_ms)

    def rate(self) -> float:
        return median(self.rates)
