"""The program that saves.py measures: `saves_backend.py DATABASE [SOCKET]`.

A POST commits one row to the SQLite database; other requests do nothing. With Litestream's control socket, a POST also waits until
Litestream has uploaded the row. To be much faster than what is measured, it knows only requests without a body.
"""

import itertools
import json
import os
import select
import socket
import sqlite3
import sys
from collections.abc import Callable
from http.client import HTTPConnection

#: SQLite's WAL grows to 1,000 pages, and is then reused. A shorter one would make saves cheaper than they usually are.
WARM_UP_WRITES = 1_100
RESPONSE = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"


class Rows:
    """Replaces the rows in order. That changes as few pages as inserts would, and keeps the size of the database."""

    def __init__(self, path: str) -> None:
        self.database = sqlite3.connect(path, isolation_level=None, timeout=30)
        self.database.execute("PRAGMA synchronous = NORMAL")
        (count,) = self.database.execute("SELECT max(id) FROM rows").fetchone()
        self.ids = itertools.cycle(range(1, count + 1))

    def write(self) -> None:
        self.database.execute("UPDATE rows SET value = randomblob(length(value)) WHERE id = ?", (next(self.ids),))


class LitestreamControl(HTTPConnection):
    """Sends the request of `litestream sync -wait`, without a process or a connection for each."""

    def __init__(self, socket_path: str, database: str) -> None:
        super().__init__("localhost")
        self.socket_path, self.body = socket_path, json.dumps({"path": database, "wait": True}).encode()
        self.replicated = 0

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(self.socket_path)

    def sync(self) -> None:
        self.request("POST", "/sync", self.body)
        result = json.load(self.getresponse())
        if result.get("replicated_txid", 0) <= self.replicated:
            sys.exit(f"Litestream has not uploaded the write: {result}")
        self.replicated = result["replicated_txid"]


def serve(port: int, on_post: Callable[[], None]) -> None:
    server, poll = socket.create_server(("127.0.0.1", port), backlog=1_024), select.epoll()
    poll.register(server, select.EPOLLIN)
    clients: dict[int, tuple[socket.socket, bytes]] = {}
    while True:
        for descriptor, _ in poll.poll():
            if descriptor == server.fileno():
                client = server.accept()[0]
                poll.register(client, select.EPOLLIN)
                clients[client.fileno()] = client, b""
                continue
            client, received = clients.pop(descriptor)
            try:
                if not (data := client.recv(4_096)):
                    raise ConnectionResetError
                *heads, rest = (received + data).split(b"\r\n\r\n")
                for head in heads:
                    if head.startswith(b"POST"):
                        on_post()
                    client.sendall(RESPONSE)
                clients[descriptor] = client, rest
            except ConnectionError:
                client.close()


def main() -> None:
    rows = Rows(sys.argv[1])
    litestream = LitestreamControl(sys.argv[2], sys.argv[1]) if sys.argv[2:] else None
    if rows.database.execute("PRAGMA journal_mode").fetchone() == ("wal",):
        for _ in range(WARM_UP_WRITES):
            rows.write()

    def on_post() -> None:
        rows.write()
        if litestream:
            litestream.sync()

    serve(int(os.environ["PORT"]), on_post)


if __name__ == "__main__":
    main()
