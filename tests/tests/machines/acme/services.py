"""A name server, and a relay in front of Pebble. Usage: services.py ADDRESS

Files in the working directory control them:
  zone/NAME   the name's address; for `_acme-challenge`, that of the server to which it is delegated
  hold        the response to the next finalisation is withheld, and its sender is written to `held`
  renew       the next new certificate gets a renewal window that begins in a few seconds
"""

import base64
import http.client
import http.server
import json
import socket
import socketserver
import ssl
import struct
import sys
import threading
import time
from pathlib import Path

ADDRESS = sys.argv[1]
PEBBLE_TLS = ssl.create_default_context(cafile="ca.pem")
lock = threading.Lock()
windows: dict[str, float] = {}


def take(flag: str) -> bool:
    exists = Path(flag).exists()
    if exists:
        Path(flag).unlink()
    return exists


def resolve(query: bytes) -> bytes:
    labels = []
    end = 12
    while length := query[end]:
        labels.append(query[end + 1 : end + 1 + length].decode().lower())
        end += length + 1
    entry = Path("zone", ".".join(labels))
    address = entry.read_text() if entry.is_file() else ""
    if address and labels[0] == "_acme-challenge":
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(10)
            client.sendto(query, (address, 53))
            return client.recv(4096)
    record = b""
    if address and query[end + 1 : end + 3] == b"\0\1":
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
    header = struct.pack("!5H", 0x8180 if address else 0x8183, 1, bool(record), 0, 0)
    return query[:2] + header + query[12 : end + 5] + record


class NameServer(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        query, server = self.request
        server.sendto(resolve(query), self.client_address)


def renewal_info(certificate: str) -> bytes:
    if certificate not in windows:
        windows[certificate] = time.time() + (4 if take("renew") else 86400)
    start, end = (time.strftime("%FT%TZ", time.gmtime(windows[certificate] + s)) for s in (0, 1))
    return json.dumps({"suggestedWindow": {"start": start, "end": end}}).encode()


class Relay(http.server.BaseHTTPRequestHandler):
    def exchange(self, request: bytes) -> tuple[int, dict[str, str], bytes]:
        if self.path.startswith("/renewal/"):
            return 200, {"Retry-After": "21600"}, renewal_info(self.path)
        pebble = http.client.HTTPSConnection(ADDRESS, 14000, context=PEBBLE_TLS)
        pebble.request(self.command, self.path, request, dict(self.headers))
        response = pebble.getresponse()
        body = response.read()
        if self.path == "/dir":
            body = json.dumps(json.loads(body) | {"renewalInfo": f"https://{ADDRESS}/renewal"}).encode()
        if self.path == "/order-plz":
            order = json.loads(base64.urlsafe_b64decode(json.loads(request)["payload"] + "=="))
            kind = "renewal" if "replaces" in order else "new"
            with Path("orders").open("a") as orders:
                print(kind, order["identifiers"][0]["value"], file=orders)
        headers = dict(pair for pair in response.getheaders() if pair[0] in ("Location", "Replay-Nonce"))
        return response.status, headers, body

    def relay(self) -> None:
        request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with lock:
            status, headers, body = self.exchange(request)
            is_held = self.path.startswith("/finalize") and take("hold")
        if is_held:
            Path("held").write_text(self.client_address[0])
            threading.Event().wait()
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_HEAD = do_POST = relay


threading.Thread(target=socketserver.ThreadingUDPServer((ADDRESS, 53), NameServer).serve_forever).start()
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(f"{ADDRESS}.pem", f"{ADDRESS}-key.pem")
relay = http.server.ThreadingHTTPServer((ADDRESS, 443), Relay)
relay.socket = tls.wrap_socket(relay.socket, server_side=True, do_handshake_on_connect=False)
relay.serve_forever()
