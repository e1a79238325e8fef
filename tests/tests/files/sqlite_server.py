"""An SQLite database in the working directory, behind the requests of tests/src/bin/test-backend/rows.rs."""

import json
import os
import signal
import sqlite3
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

# It is never closed, so each start must recover the write-ahead log.
database = sqlite3.connect("rows.db", isolation_level=None)
database.execute("pragma journal_mode = wal")
database.execute("create table if not exists rows (number integer primary key, content blob)")
assert database.execute("pragma integrity_check").fetchall() == [("ok",)]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/crash":
            os.kill(os.getpid(), signal.SIGKILL)
        if self.path.startswith("/add/"):
            database.execute("insert into rows values (?, randomblob(50000))", [int(self.path.removeprefix("/add/"))])
        rows = [number for (number,) in database.execute("select number from rows order by number")]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({**os.environ, "rows": rows}).encode())

    do_POST = do_GET


TCPServer.allow_reuse_address = True
TCPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
