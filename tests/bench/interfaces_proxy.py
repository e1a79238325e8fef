"""The rows of interfaces.py for the proxy, beside nginx: TLS handshakes and WebSocket messages."""

import socket
import statistics
import sys
import time
from functools import partial
from urllib.parse import urlsplit

from built_in_site import BUILT_IN, BuiltInCluster
from harness import PROGRAMS, WAIT_S_MAX, Backend, Machine, require, wait_until
from interfaces_clients import in_node
from interfaces_servers import Endpoint, Holdfast
from interfaces_turns import Bench, Costs
from process_tree import cpu_s

#: A drone reads a file again that had changed just before it was read. After this time it trusts the file's times.
SETTLE_S = 0.3
#: Returns a WebSocket's bytes as they come, since neither proxy looks into the frames.
ECHO = """
import os, socketserver
class Echo(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True
    def handle(self):
        if b"websocket" not in self.request.recv(8192).lower():
            return self.request.sendall(b"HTTP/1.1 200 OK\\r\\nconnection: close\\r\\ncontent-length: 0\\r\\n\\r\\n")
        self.request.sendall(b"HTTP/1.1 101 Switching Protocols\\r\\nconnection: upgrade\\r\\nupgrade: websocket\\r\\n\\r\\n")
        while data := self.request.recv(65536):
            self.request.sendall(data)
socketserver.ThreadingTCPServer(("127.0.0.1", int(os.environ["PORT"])), Echo).serve_forever()
"""

#: A client sends a key share for the first of its groups.
X25519_FIRST = "X25519:P-256:P-384"
P384_FIRST = "P-384:P-256:X25519"
HANDSHAKES = 80

NGINX = """daemon off; master_process off; pid %(name)s.pid; events {}
http {
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .; access_log off;
    server { listen 127.0.0.1:%(port)d %(server)s }
}"""
NGINX_TLS = "ssl; ssl_protocols TLSv1.3; ssl_certificate nginx.pem; ssl_certificate_key nginx-key.pem;"
NGINX_WEBSOCKETS = """; location / {
    proxy_pass http://127.0.0.1:%d; proxy_http_version 1.1;
    proxy_set_header upgrade $http_upgrade; proxy_set_header connection upgrade;
}"""


def connect(port: int) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), WAIT_S_MAX)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def wait_for_port(port: int) -> None:
    wait_until(f"port {port}", partial(connect, port)).close()


def start_nginx(machine: Machine, server: str) -> tuple[int, int]:
    """`server` continues the `listen` directive. Returns the port and the process id."""
    port = machine.free_port()
    name = f"nginx-{port}"
    (machine.directory / f"{name}.conf").write_text(NGINX % {"name": name, "port": port, "server": server})
    process = machine.start(name, "/usr/sbin/nginx", "-p", machine.directory, "-c", f"{name}.conf", "-e", "stderr")
    wait_for_port(port)
    return port, process.pid


def handshakes(machine: Machine, port: int, pid: int, *, clients: int, groups: str) -> Costs:
    """Node is the client, since Python cannot set the list of groups."""
    before_s = cpu_s(pid)
    in_node(machine, "handshakes", Endpoint(f"https://127.0.0.1:{port}"), tasks=clients, count=HANDSHAKES, groups=groups)
    return {"µs of its CPU": (cpu_s(pid) - before_s) * 1e6 / HANDSHAKES}


def measure_handshakes(bench: Bench) -> None:
    """The proxy has a key that Holdfast has made, and nginx a P-256 key."""
    machine = bench.machine
    cluster = Holdfast(bench).cluster
    machine.run(PROGRAMS / "holdfast", "certs", "127.0.0.1")
    port = cluster.start_proxy(HOLDFAST_TLS_CERT="certs/127.0.0.1.pem", HOLDFAST_TLS_KEY="certs/127.0.0.1-key.pem")
    wait_for_port(port)
    request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=bench -keyout nginx-key.pem -out nginx.pem"
    machine.run("openssl", *request.split())
    nginx = start_nginx(machine, NGINX_TLS)
    for clients, groups in bench.sizes((1, X25519_FIRST), (1, P384_FIRST), (24, X25519_FIRST)):
        what = f"a TLS handshake at the proxy, {clients} at once, {groups.split(':')[0]} offered first"
        measure = partial(handshakes, machine, clients=clients, groups=groups)
        bench.compare({what: partial(measure, port, cluster.proxy.pid)}, {"nginx": partial(measure, *nginx)})


def round_trips(port: int, url: str, size: int, seconds: float) -> Costs:
    parts = urlsplit(url)
    head = f"GET {parts.path} HTTP/1.1\r\nhost: {parts.netloc}\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
    head += f"sec-websocket-version: 13\r\nsec-websocket-key: {'A' * 22}==\r\n\r\n"
    # A binary frame with a mask of zeros.
    frame = b"\x82" + (bytes([0x80 | size]) if size < 126 else b"\xfe" + size.to_bytes(2)) + bytes(4 + size)
    times_us = []
    with connect(port) as connection, connection.makefile("rb") as reader:
        connection.sendall(head.encode())
        response = connection.recv(8192)
        require(response.startswith(b"HTTP/1.1 101"), f"the WebSocket was refused: {response!r}")
        end = time.perf_counter() + seconds
        while (began := time.perf_counter()) < end:
            connection.sendall(frame)
            echo = reader.read(len(frame))
            times_us.append((time.perf_counter() - began) * 1e6)
            require(echo == frame, "the WebSocket has ended")
    return {"µs": statistics.median(times_us)}


def measure_websockets(bench: Bench) -> None:
    """Both proxies lead to the same backend, whose key has `save = "always"` and changes nothing."""
    cluster = BuiltInCluster(bench.machine)
    drone = cluster.add_drone_on("drone", BUILT_IN)
    port = cluster.start_proxy()
    wait_for_port(port)
    for size, files in bench.sizes((64, 1), (64, 3_000), (20_000, 1)):
        command = (sys.executable, "-I", "-c", ECHO)
        first = f"seq {files} | xargs touch"
        backend = Backend(cluster.api, f"echo-{size}-{files}", drone, files={"save": "always"}, first=first, command=command)
        nginx_port, _ = start_nginx(bench.machine, NGINX_WEBSOCKETS % backend.port())
        ours = partial(round_trips, port, backend.connected["url"], size, bench.seconds)
        time.sleep(SETTLE_S)
        # The first message waits for the save of the files.
        ours()
        what = f"a WebSocket round trip of {size:,} bytes{f', beside {files:,} saved files' if files > 1 else ''}"
        bench.compare({what: ours}, {"nginx": partial(round_trips, nginx_port, backend.connected["url"], size, bench.seconds)})
