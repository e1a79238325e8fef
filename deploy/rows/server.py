#!/usr/bin/env python3
"""A web server that keeps rows in SQLite, in its working directory, and knows nothing of Holdfast.

POST adds its body as a row. GET returns all rows, one on each line.
"""

import os
import sqlite3
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

DATABASE = "rows.db"
ROW_BYTES_MAX = 65536


class Rows(BaseHTTPRequestHandler):
    # Seconds that a client may stay silent.
    timeout = 30

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > ROW_BYTES_MAX:
            self.send_error(400, f"Content-Length must be 0..={ROW_BYTES_MAX}")
            return
        text = self.rfile.read(int(length)).decode(errors="replace")
        with closing(sqlite3.connect(DATABASE)) as database, database:
            number = database.execute("INSERT INTO rows VALUES (?)", (text,)).lastrowid
        self.respond(f"added row {number}\n")

    def do_GET(self) -> None:
        with closing(sqlite3.connect(DATABASE)) as database:
            rows = database.execute("SELECT text FROM rows ORDER BY rowid").fetchall()
        self.respond("".join(f"{text}\n" for (text,) in rows))

    def respond(self, text: str) -> None:
        body = text.encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    with closing(sqlite3.connect(DATABASE)) as created:
        created.execute("CREATE TABLE IF NOT EXISTS rows (text TEXT NOT NULL)")
    ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Rows).serve_forever()
