"""Puts to etcd over gRPC. The HTTP/2 frames are written by hand, so that a request costs the load about as little as in writes_load.py."""

import selectors
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from harness import WAIT_S_MAX, Failure, require
from writes_load import Load

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
#: A frame begins with its length and its kind in one word, its flags, and its stream.
FRAME_HEAD = struct.Struct(">IBI")


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


#: The window is larger than all responses of a turn. etcd's own window never fills, since only a few kB are in flight.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))

#: HPACK's static entries for `:method: POST` and `:scheme: http`.
POST_HTTP = b"\x83\x86"
FIELDS = {b":path": b"/etcdserverpb.KV/Put", b":authority": b"etcd", b"content-type": b"application/grpc", b"te": b"trailers"}
#: A connection's first request adds the fields to HPACK's dynamic table. Later ones name their entries, of which 62 is the newest.
FIRST_HEADERS = POST_HTTP + b"".join(b"\x40%c%s%c%s" % (len(name), name, len(value), value) for name, value in FIELDS.items())
LATER_HEADERS = POST_HTTP + bytes(0x80 | 62 + age for age in reversed(range(len(FIELDS))))


def put(key: bytes, value: bytes) -> bytes:
    """A `PutRequest` as a gRPC message."""

    def field(number: int, data: bytes) -> bytes:
        require(len(data) < 1 << 14, f"a field of {len(data)} bytes is too long")
        length = [len(data)] if len(data) < 0x80 else [len(data) & 0x7F | 0x80, len(data) >> 7]
        return bytes([number << 3 | 2, *length]) + data

    message = field(1, key) + field(2, value)
    return struct.pack(">BI", 0, len(message)) + message


class Connection:
    """Carries the requests of some clients, each of which has one in flight."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unsent = PREFACE
        self.received = b""
        self.next_stream = 1
        #: For each stream, its client's requests and the time at which it began.
        self.in_flight: dict[int, tuple[Iterator[bytes], float]] = {}
        #: Streams with a response, whose trailers are still to come. An error has only trailers.
        self.answered: set[int] = set()

    def queue(self, requests: Iterator[bytes]) -> None:
        stream = self.next_stream
        self.next_stream += 2
        self.in_flight[stream] = requests, time.perf_counter()
        headers = FIRST_HEADERS if stream == 1 else LATER_HEADERS
        self.unsent += frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, END_STREAM, stream, next(requests))

    def flush(self) -> None:
        if self.unsent:
            self.socket.sendall(self.unsent)
            self.unsent = b""

    def receive(self) -> Iterator[tuple[Iterator[bytes], float]]:
        """Reads once, and yields the entry of `in_flight` for each put that has succeeded."""
        data = self.socket.recv(65_536)
        require(data, "etcd has closed its connection")
        data = self.received + data
        at = 0
        while at + FRAME_HEAD.size <= len(data):
            word, flags, stream = FRAME_HEAD.unpack_from(data, at)
            kind = word & 0xFF
            payload_at = at + FRAME_HEAD.size
            if payload_at + (word >> 8) > len(data):
                break
            at = payload_at + (word >> 8)
            ends = kind == HEADERS and flags & END_STREAM
            if kind == DATA:
                self.answered.add(stream)
            elif ends and stream in self.answered:
                self.answered.remove(stream)
                yield self.in_flight.pop(stream)
            elif ends or kind == GOAWAY or (kind == RST_STREAM and stream in self.in_flight):
                raise Failure(f"a put has failed with a frame of kind {kind}: {data[payload_at:at]!r}")
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self.unsent += frame(kind, ACK, 0, data[payload_at:at] if kind == PING else b"")
        self.received = data[at:]


@dataclass
class GrpcLoad(Load):
    """Its requests come from `put`, and must not end."""

    #: Whether all clients share one connection.
    is_shared: bool = False

    def run(self, seconds: float) -> list[float]:
        groups: Sequence[Sequence[Iterator[bytes]]] = [self.requests] if self.is_shared else [[it] for it in self.requests]
        times_ms = []
        with ExitStack() as stack, selectors.DefaultSelector() as selector:
            connections = [Connection(self.port) for _ in groups]
            end = time.perf_counter() + seconds
            for connection, clients in zip(connections, groups, strict=True):
                selector.register(stack.enter_context(connection.socket), selectors.EVENT_READ, connection)
                for requests in clients:
                    connection.queue(requests)
                connection.flush()
            while selector.get_map():
                events = selector.select(WAIT_S_MAX)
                require(events, "etcd does not respond")
                for connection in (key.data for key, _ in events):
                    for requests, sent_at in connection.receive():
                        now = time.perf_counter()
                        times_ms.append((now - sent_at) * 1_000)
                        if now <= end:
                            connection.queue(requests)
                    connection.flush()
                    if not connection.in_flight:
                        selector.unregister(connection.socket)
        return times_ms
