"""A backend of writes.py, given to `python3 -c`. Its argument is a shell command that runs a SQL client.

A POST passes its body to that client. Without a body it inserts one row.
"""

import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock

client = subprocess.Popen(sys.argv[1], shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
client_lock = Lock()


def execute(statements: bytes) -> bool:
    """Returns whether they have succeeded. The client exits at its first error."""
    assert client.stdin and client.stdout
    with client_lock:
        client.stdin.write(statements + b";\nSELECT 'done';\n")
        client.stdin.flush()
        return b"done\n" in client.stdout


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self, status: int) -> None:
        self.send_response_only(status)
        self.send_header("content-length", "0")
        self.end_headers()

    def do_GET(self) -> None:
        self.respond(200)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.respond(200 if execute(body or b"INSERT INTO notes VALUES (1)") else 500)


if not execute(b"CREATE TABLE notes (n int)"):
    sys.exit("cannot create the table")
ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
