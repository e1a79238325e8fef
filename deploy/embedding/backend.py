#!/usr/bin/env python3
"""The backend of docs/guides/embedding.md: one board of notes, kept in SQLite in the key's files."""

import base64
import hashlib
import hmac
import html
import json
import os
import socket
import sqlite3
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PROXY_SECRET = os.environ["HOLDFAST_PROXY_SECRET"]
NOTE_BYTES_MAX = 4096
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
# A WebSocket text frame of seven bytes.
CHANGED = b"\x81\x07changed"
listeners: set[socket.socket] = set()


def query(sql: str, *values: str) -> list[str]:
    with closing(sqlite3.connect("notes.db")) as database, database:
        return [text for (text,) in database.execute(sql, values)]


class Board(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def parse_request(self) -> bool:
        """Refuses whatever has bypassed the proxy, since it could claim to be any user."""
        if not super().parse_request():
            return False
        secret = self.headers.get("x-verified-proxy-secret", "")
        if not hmac.compare_digest(secret.encode(), PROXY_SECRET.encode()):
            self.send_error(403)
            return False
        self.user = self.headers.get("x-verified-username", "")
        return True

    def do_GET(self) -> None:
        notes = query("SELECT text FROM notes ORDER BY rowid")
        if self.path == "/changes":
            self.listen()
        elif self.path == "/notes":
            self.respond("application/json", json.dumps(notes))
        else:
            self.respond("text/html", f"<p>{html.escape(self.user)} sees {len(notes)} notes.")

    def do_HEAD(self) -> None:
        """The page tests its token with this request."""
        self.respond("text/plain", "")

    def do_POST(self) -> None:
        length = self.headers.get("content-length", "")
        if not length.isdecimal() or int(length) > NOTE_BYTES_MAX:
            self.send_error(400, f"Content-Length must be 0..={NOTE_BYTES_MAX}")
            return
        text = self.rfile.read(int(length)).decode(errors="replace")
        query("INSERT INTO notes VALUES (?)", f"{self.user}: {text}")
        for listener in list(listeners):
            with suppress(OSError):
                listener.send(CHANGED, socket.MSG_DONTWAIT)
        self.respond("text/plain", "added")

    def listen(self) -> None:
        """Accepts a WebSocket that only receives. The page sends nothing on it but the frame that closes it."""
        digest = hashlib.sha1((self.headers.get("sec-websocket-key", "") + WEBSOCKET_GUID).encode()).digest()
        self.send_response(101)
        self.send_header("connection", "upgrade")
        self.send_header("upgrade", "websocket")
        self.send_header("sec-websocket-accept", base64.b64encode(digest).decode())
        self.end_headers()
        listeners.add(self.connection)
        with suppress(OSError):
            self.wfile.write(CHANGED)
            self.rfile.read(1)
        listeners.remove(self.connection)
        self.close_connection = True

    def respond(self, kind: str, text: str) -> None:
        body = text.encode()
        self.send_response(200)
        self.send_header("content-type", f"{kind}; charset=utf-8")
        self.send_header("content-length", str(len(body)))
        self.send_header("cache-control", "no-store")
        self.end_headers()
        self.wfile.write(body)


def serve(handler: type[Board]) -> None:
    query("CREATE TABLE IF NOT EXISTS notes (text TEXT NOT NULL)")
    ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), handler).serve_forever()


if __name__ == "__main__":
    serve(Board)
