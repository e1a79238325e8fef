"""Tries to reach targets, and reports for each the response or null.

With targets as arguments it prints that report. Without, it is a server, as a backend or on a host:
/reach/TARGET,… returns the report, and /watch/TARGET,… keeps printing what it reaches until /finish. /stream sends one
line at once and another after /finish. /large has 256 KiB, and every other path tells its key and address. It also
echoes datagrams. HOST and PORT may be lists.

Targets: `tcp=HOST:PORT` connects, `udp=HOST:PORT` waits for an echo, `large=HOST:PORT` sends and gets 256 KiB,
`kept=HOST:PORT` makes a request on a connection that it opens only once, and `dns=NAME` looks a name up.
"""

import contextlib
import json
import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

TIMEOUT_S = 0.5
TRANSFER_TIMEOUT_S = 8
LARGE = "x" * (256 << 10)
kept: dict[str, HTTPConnection] = {}
finished = threading.Event()


def family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def attempt(kind: str, address: str) -> str:
    if kind == "dns":
        return socket.gethostbyname(address)
    connection = HTTPConnection(address, timeout=TRANSFER_TIMEOUT_S)
    if kind == "large":
        connection.request("POST", "/large", LARGE)
        return str(len(connection.getresponse().read()))
    if kind == "kept":
        if address not in kept:
            connection.connect()
            connection.auto_open = 0
            kept[address] = connection
        kept[address].request("GET", "/")
        return kept[address].getresponse().read().decode()
    with socket.socket(family(connection.host), {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}[kind]) as client:
        client.settimeout(TIMEOUT_S)
        client.connect((connection.host, connection.port))
        if kind == "udp":
            client.send(b"echo")
            client.recv(16)
        return "reached"


def reach(targets: list[str]) -> dict[str, str | None]:
    def outcome(target: str) -> str | None:
        with contextlib.suppress(OSError):
            return attempt(*target.split("="))
        return None

    with ThreadPoolExecutor(len(targets)) as pool:
        return dict(zip(targets, pool.map(outcome, targets), strict=True))


def watch(targets: list[str]) -> None:
    while not finished.wait(0.01):
        reached = [target for target, response in reach(targets).items() if response]
        os.write(1, f"reached {reached}\n".encode())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", "0")))
        match self.path.split("/")[1:]:
            case ["reach", targets]:
                self.respond(reach(targets.split(",")))
            case ["watch", targets]:
                threading.Thread(target=watch, args=(targets.split(","),)).start()
                self.respond({})
            case ["large"]:
                self.respond(LARGE)
            case ["stream"]:
                self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 11\r\n\r\nfirst\n")
                finished.wait()
                self.wfile.write(b"last\n")
            case ["finish"]:
                finished.set()
                self.respond({})
            case _:
                host, port, *_ = self.connection.getsockname()
                local = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
                self.respond({"key": os.environ.get("SESSION_BACKEND_KEY"), "local": local})

    do_POST = do_GET

    def respond(self, value: object) -> None:
        body = json.dumps(value).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


def serve(host: str, port: int) -> None:
    class Server(ThreadingTCPServer):
        address_family = family(host)
        request_queue_size = 64

    echo = socket.socket(family(host), socket.SOCK_DGRAM)
    echo.bind((host, port))
    threading.Thread(target=Server((host, port), Handler).serve_forever).start()
    while True:
        echo.sendto(*echo.recvfrom(16))


if sys.argv[1:]:
    print(json.dumps(reach(sys.argv[1:])))
else:
    for one_host in os.environ["HOST"].split():
        for one_port in os.environ["PORT"].split():
            threading.Thread(target=serve, args=(one_host, int(one_port))).start()
    # Thread pools refuse work once the main thread has ended.
    threading.Event().wait()
