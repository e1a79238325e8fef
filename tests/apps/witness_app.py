"""A backend that records its start and its requests in its key's mount. Its page keeps a WebSocket open."""

import base64
import fcntl
import hashlib
import os
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

HOST = os.environ["HOST"]
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
SOCKET = """<output></output><script>
(function connect() {
  const socket = new WebSocket(`ws://${location.host}/`);
  socket.onmessage = ({data}) => { window.connectedAt = Date.now(); document.querySelector("output").textContent = data; };
  socket.onclose = () => setTimeout(connect, 100);
})();
</script>"""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        with open("requests", "a") as requests:
            requests.write(f"{self.requestline}\n{self.headers}")
        if key := self.headers["sec-websocket-key"]:
            accept = base64.b64encode(hashlib.sha1((key + WEBSOCKET_GUID).encode()).digest()).decode()
            self.respond(101, {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-accept": accept})
            self.wfile.write(bytes([0x81, len(HOST)]) + HOST.encode())
            self.rfile.read(1)
            self.close_connection = True
            return
        kind, text = "text/html", f'<link rel="icon" href="data:,"><h1>{self.headers["x-verified-username"]}</h1><p>{HOST}</p>'
        if self.path == "/socket":
            text += SOCKET
        elif self.path.endswith(".js"):
            kind, text = "text/javascript", "self.secret = 42"
        cache = "max-age=3600" if self.path.startswith("/cached") else "no-store"
        cookie = "__Host-holdfast=planted; Path=/; Secure"
        self.respond(200, {"content-type": kind, "content-length": str(len(text)), "cache-control": cache, "set-cookie": cookie})
        self.wfile.write(text.encode())

    do_POST = do_GET

    def respond(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


def age_s() -> float:
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


with open("starts", "a") as starts, ThreadingTCPServer((HOST, int(os.environ["PORT"])), Handler) as server:
    # This fails while another backend of the key runs.
    fcntl.flock(starts, fcntl.LOCK_EX | fcntl.LOCK_NB)
    print(age_s(), file=starts, flush=True)
    server.serve_forever()
