"""The program of the parts of saves.py that need more than rows. It serves its working directory.

| request | effect |
| --- | --- |
| POST / | changes the one byte of `note` |
| GET / | reads `note`, and a row of the database if one is open |
| GET /echo | a WebSocket that echoes messages of less than 126 bytes |
| GET /download | sends the file `download` |
| PUT /files/COUNT | makes so many small files, a hundred in each directory |
| PUT /data/BYTES | makes files of 256 MiB with so many bytes together |
| PUT /mapped/BYTES | makes one file, and keeps it mapped read-only |
| PUT /database/ROWS | makes a SQLite database in WAL mode, and keeps it open |
"""

import base64
import hashlib
import itertools
import mmap
import os
import sqlite3
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FILES_PER_DIRECTORY = 100
DATA_FILE_BYTES = 256 << 20
PAGE_BYTES = 4_096
#: From RFC 6455.
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

page_numbers = itertools.count()


def write_pages(name: str, size: int) -> None:
    """No two pages are equal, so a save can share none. They compress well, which spares the store's disk."""
    filler = b"x" * (PAGE_BYTES - 8)
    with open(name, "wb", buffering=1 << 20) as file:
        file.writelines(next(page_numbers).to_bytes(8, "little") + filler for _ in range(size // PAGE_BYTES))


class Directory:
    def __init__(self) -> None:
        self.mapping: mmap.mmap | None = None
        self.connection: sqlite3.Connection | None = None
        self.writes = 0
        self.write()

    def write(self) -> None:
        self.writes += 1
        with open(os.open("note", os.O_WRONLY | os.O_CREAT, 0o644), "wb") as note:
            note.write(bytes([1 + self.writes % 255]))

    def read(self) -> None:
        Path("note").read_bytes()
        if self.connection:
            self.connection.execute("SELECT value FROM rows WHERE id = 1").fetchall()

    def files(self, count: int) -> None:
        for number in range(count):
            directory = f"tree/package-{number // FILES_PER_DIRECTORY}"
            if number % FILES_PER_DIRECTORY == 0:
                os.makedirs(directory)
            with open(f"{directory}/module-{number}.js", "wb", buffering=0) as file:
                file.write(b"export default %d;\n" % number)

    def data(self, size: int) -> None:
        for offset in range(0, size, DATA_FILE_BYTES):
            write_pages(f"data-{offset // DATA_FILE_BYTES}", min(DATA_FILE_BYTES, size - offset))

    def mapped(self, size: int) -> None:
        write_pages("mapped", size)
        with open("mapped", "rb") as file:
            self.mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)

    def database(self, rows: int) -> None:
        self.connection = sqlite3.connect("db", isolation_level=None, check_same_thread=False)
        self.connection.execute("PRAGMA journal_mode = WAL")
        self.connection.execute("PRAGMA synchronous = NORMAL")
        self.connection.execute("CREATE TABLE rows (id INTEGER PRIMARY KEY, value BLOB)")
        self.connection.executemany("INSERT INTO rows VALUES (NULL, randomblob(1000))", [()] * rows)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def send_head(self, length: int = 0) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % length)

    def do_POST(self) -> None:
        directory.write()
        self.send_head()

    def do_PUT(self) -> None:
        _, what, amount = self.path.split("/")
        makers = {"files": directory.files, "data": directory.data, "mapped": directory.mapped, "database": directory.database}
        makers[what](int(amount))
        self.send_head()

    def do_GET(self) -> None:
        if self.path == "/echo":
            self.echo()
        elif self.path == "/download":
            with open("download", "rb") as file:
                self.send_head(os.fstat(file.fileno()).st_size)
                self.connection.sendfile(file)
        else:
            directory.read()
            self.send_head()

    def echo(self) -> None:
        accept = base64.b64encode(hashlib.sha1(f"{self.headers['sec-websocket-key']}{WEBSOCKET_GUID}".encode()).digest())
        self.wfile.write(
            b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
            b"sec-websocket-accept: %s\r\n\r\n" % accept
        )
        self.close_connection = True
        while len(head := self.rfile.read(6)) == 6:
            length = head[1] & 0x7F
            message = bytes(byte ^ mask for byte, mask in zip(self.rfile.read(length), itertools.cycle(head[2:])))
            self.wfile.write(bytes([head[0], length]) + message)


if __name__ == "__main__":
    directory = Directory()
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
