"""A backend that uses its socket as its variables say, and appends what it does to $TEST_DIR/events.

AWAKE_SECONDS: it asks to stay awake before it listens.
JOB_SECONDS: it works for this long, and keeps renewing that request.
ON_ALARM: it waits for its alarm, works for as long as $TEST_DIR/hold exists, and then does this: `delete` the alarm, or `exit`.
RESULTS: that work appends a line to the file of this name, and records how many lines it has then.

A request to /socket/PATH goes to its socket. PUT and GET /file write and read a file, and /crash exits with 1.
"""

import fcntl
import json
import os
import socket
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

TEST_DIR = Path(os.environ["TEST_DIR"])


def record(what: str) -> None:
    event = {"what": what, "backend": os.environ["SESSION_BACKEND_ID"], "unix_ms": time.time_ns() // 1_000_000}
    with open(TEST_DIR / "events", "a") as events:
        events.write(json.dumps(event) + "\n")


def send(method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
    with closing(HTTPConnection("drone")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(os.environ["HOLDFAST_SOCKET"])
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


def succeed(method: str, path: str, body: bytes | None = None) -> bytes:
    while True:
        try:
            status, content = send(method, path, body)
            if status not in (429, 503):
                assert status == 200, (method, path, status, content)
                return content
        except (OSError, HTTPException):
            pass
        record(f"repeats {method} {path}")
        time.sleep(0.2)


def stay_awake() -> None:
    succeed("PUT", "/awake", json.dumps({"seconds": int(os.environ["AWAKE_SECONDS"])}).encode())


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, content = 200, json.dumps(dict(os.environ)).encode()
        if self.path == "/crash":
            os._exit(1)
        elif self.path.startswith("/socket/"):
            status, content = send(self.command, self.path.removeprefix("/socket"), body or None)
        elif self.path == "/file":
            if self.command == "PUT":
                Path("file").write_bytes(body)
            content = Path("file").read_bytes()
        self.send_response(status)
        self.end_headers()
        self.wfile.write(content)

    do_PUT = do_POST = do_DELETE = do_GET


lock = open(TEST_DIR / f"lock-{os.environ['HOLDFAST_KEY_ID']}", "w")
try:
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    record("overlaps")
record(f"started by {json.loads(succeed('GET', '/self'))['started_by']}")
if "AWAKE_SECONDS" in os.environ:
    stay_awake()

ThreadingTCPServer.allow_reuse_address = ThreadingTCPServer.daemon_threads = True
server = ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()

if "JOB_SECONDS" in os.environ:
    for _ in range(int(os.environ["JOB_SECONDS"])):
        time.sleep(1)
        stay_awake()
    record("finishes")
    succeed("DELETE", "/awake")

while "ON_ALARM" in os.environ:
    assert json.loads(succeed("GET", "/alarm?wait"))["alarm"]["due"]
    record("begins")
    while (TEST_DIR / "hold").exists():
        time.sleep(0.05)
    if "RESULTS" in os.environ:
        with open(os.environ["RESULTS"], "a") as results:
            results.write("done\n")
        record(f"has results: {len(Path(os.environ['RESULTS']).read_text().splitlines())}")
    record("finishes")
    if os.environ["ON_ALARM"] == "exit":
        os._exit(0)
    succeed("DELETE", "/alarm")
    record("has deleted its alarm")

threading.Event().wait()
