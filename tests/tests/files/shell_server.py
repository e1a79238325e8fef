"""A backend that runs shell commands in its directory, so that a save stops them with it.

/add/NUMBER writes one byte to the file `row-NUMBER`. /run/ID/HEX starts a command unless that id is known, and reports its state.
Every other request lists the rows.
"""

import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

jobs: dict[str, dict[str, object]] = {}


def run(job: str, command: bytes) -> None:
    done = subprocess.run([b"sh", b"-ec", command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    jobs[job] = {"code": done.returncode, "output": done.stdout}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", "0")))
        match self.path.split("/")[1:]:
            case ["run", job, command]:
                if job not in jobs:
                    jobs[job] = {}
                    threading.Thread(target=run, args=(job, bytes.fromhex(command))).start()
                self.respond(jobs[job])
            case ["add", row]:
                Path(f"row-{row}").write_bytes(b"x")
                self.respond({})
            case _:
                rows = sorted(int(path.name.removeprefix("row-")) for path in Path().glob("row-*"))
                self.respond({**os.environ, "rows": rows})

    do_POST = do_GET

    def respond(self, value: dict[str, object]) -> None:
        body = json.dumps(value).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


class Server(ThreadingHTTPServer):
    request_queue_size = 64


Server((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
