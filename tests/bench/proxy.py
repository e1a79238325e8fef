#!/usr/bin/env python3
"""holdfast-proxy beside nginx's proxy_pass: requests, and many WebSockets at once. `make bench NAME=proxy` runs it.

`holdfast dev` starts controllers, a drone and a proxy. The drone runs the two backends: an nginx that answers with 1 KiB, and
this program, which returns what it gets on a WebSocket. Both proxies have a worker for each core, keep connections to the
backend for 2 s, and write a log line for each request. They are measured in turn with the same load. Everything shares the
cores, so the CPU time of a proxy says more than the rate.
"""

import argparse
import asyncio
import json
import os
import re
import resource
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

PROGRAMS = os.path.abspath("target/release")
NGINX = "/usr/sbin/nginx"
# What may be opened at the same time.
AT_ONCE = 64
# How long the WebSockets are left alone, to see what that costs.
QUIET_S = 10
# Of the files that a process may open: a proxy needs two for each WebSocket, and has some in reserve.
SOCKETS_PER_FILE = 0.4


def nginx_settings(directory, processes, http, server):
    temporary = "".join(
        f"{name}_temp_path {directory}/{name};\n" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    return f"""daemon off; worker_processes {processes}; pid {directory}/pid; error_log {directory}/error.log;
worker_rlimit_nofile {open_files()}; events {{ worker_connections {open_files()}; }}
http {{ {temporary} keepalive_requests 1000000000; keepalive_timeout 1h; {http}
server {{ {server} }} }}
"""


def start_nginx(directory, settings):
    os.makedirs(directory, exist_ok=True)
    path = f"{directory}/nginx.conf"
    with open(path, "w") as file:
        file.write(settings)
    return [NGINX, "-c", path, "-e", f"{directory}/error.log"]


def open_files():
    return resource.getrlimit(resource.RLIMIT_NOFILE)[1]


# --- The backend of the WebSockets. The proxies do not look into frames, so it returns bytes.


class Echo(asyncio.Protocol):
    is_open = False

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if self.is_open:
            self.transport.write(data)
        elif b"websocket" in data.lower():
            self.is_open = True
            head = b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
            self.transport.write(head)
        else:
            self.transport.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")


async def serve_echo():
    port = int(os.environ["PORT"])
    server = await asyncio.get_running_loop().create_server(Echo, "127.0.0.1", port, backlog=4096)
    await server.serve_forever()


# --- What the proxies cost.


class Processes:
    """A process and its children."""

    def __init__(self, *pids):
        children = [subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True).stdout for pid in pids]
        self.pids = [*pids, *(int(pid) for text in children for pid in text.split())]

    def cpu_us(self):
        ticks = 0
        for pid in self.pids:
            with open(f"/proc/{pid}/stat") as file:
                fields = file.read().rsplit(")", 1)[1].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks * 1_000_000 // os.sysconf("SC_CLK_TCK")

    def resident_kib(self):
        total = 0
        for pid in self.pids:
            with open(f"/proc/{pid}/status") as file:
                total += int(re.search(r"VmRSS:\s+(\d+)", file.read())[1])
        return total


# --- Requests.


def milliseconds(text):
    number, unit = re.fullmatch(r"([\d.]+)(us|ms|s|m)", text).groups()
    return float(number) * {"us": 0.001, "ms": 1, "s": 1_000, "m": 60_000}[unit]


def requests(url, host, clients, seconds, processes):
    before = processes.cpu_us()
    command = ["wrk", "-t1", f"-c{clients}", f"-d{seconds}s", "--latency", "-H", f"Host: {host}", url]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    cpu_us = processes.cpu_us() - before
    if "Non-2xx" in text or "Socket errors" in text:
        sys.exit(f"requests to {url} have failed:\n{text}")
    count = int(re.search(r"(\d+) requests in", text)[1])
    p50, p99 = (milliseconds(re.search(rf"^\s+{share}%\s+(\S+)", text, re.M)[1]) for share in (50, 99))
    return count / seconds, p50, p99, cpu_us / count


def compare_requests(proxies, host, args):
    print("| clients | proxy | requests/s | p50, ms | p99, ms | its CPU, µs each |\n| --- | --- | --- | --- | --- | --- |")
    for clients in args.clients:
        runs = {name: [] for name in proxies}
        for _ in range(args.repeat):
            for name, (url, processes) in proxies.items():
                runs[name].append(requests(url, host, clients, args.seconds, processes))
        middle = {name: [statistics.median(column) for column in zip(*rows)] for name, rows in runs.items()}
        for name, (rate, p50, p99, cpu_us) in middle.items():
            print(f"| {clients} | {name} | {rate:.0f} | {p50:.2f} | {p99:.2f} | {cpu_us:.0f} |")
        ours, other = middle.values()
        ratios = " | ".join(f"{one / two:.2f} ×" for one, two in zip(ours, other))
        print(f"| {clients} | ratio | {ratios} |", flush=True)


# --- WebSockets.


class Client(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport, self.received, self.answer = transport, b"", None

    def data_received(self, data):
        self.received += data
        if self.answer and self.is_whole(self.received):
            self.answer.set_result(self.received)
            self.received, self.answer = b"", None

    def connection_lost(self, error):
        if self.answer:
            self.answer.set_exception(ConnectionError(f"closed: {error}"))

    async def ask(self, data, is_whole):
        self.is_whole, self.answer = is_whole, asyncio.get_running_loop().create_future()
        self.transport.write(data)
        return await asyncio.wait_for(self.answer, 120)


async def measure_sockets(name, ports, path, host, count, processes):
    permits, clients = asyncio.Semaphore(AT_ONCE), []

    async def open_one(number):
        head = f"GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
        head += "sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        async with permits:
            # One address has ports for 28,000 connections.
            own, port = (f"127.0.0.{2 + number % 8}", 0), ports[number % len(ports)]
            _, client = await asyncio.get_running_loop().create_connection(Client, "127.0.0.1", port, local_addr=own)
            answer = await client.ask(head.encode(), lambda data: data.endswith(b"\r\n\r\n"))
            assert answer.startswith(b"HTTP/1.1 101"), answer
            clients.append(client)

    async def ask_one(number, client):
        # A masked text frame of eight bytes.
        frame = b"\x81\x88\0\0\0\0" + b"%08d" % number
        async with permits:
            begin = time.monotonic()
            assert await client.ask(frame, lambda data: len(data) >= len(frame)) == frame
            return (time.monotonic() - begin) * 1_000

    async def ask_all():
        return sorted(await asyncio.gather(*(ask_one(*client) for client in enumerate(clients))))

    kib, marks = processes.resident_kib(), [processes.cpu_us()]
    await asyncio.gather(*(open_one(number) for number in range(count)))
    marks.append(processes.cpu_us())
    await ask_all()
    marks.append(processes.cpu_us())
    await asyncio.sleep(QUIET_S)
    marks.append(processes.cpu_us())
    times = await ask_all()
    opened, echoed, quiet = (later - earlier for earlier, later in zip(marks, marks[1:]))
    kib = (processes.resident_kib() - kib) / count
    print(
        f"| {name} | {len(clients)} | {kib:.1f} | {opened / count:.0f} | {echoed / count:.0f} "
        f"| {quiet / QUIET_S / 10_000:.1f} % | {times[len(times) * 99 // 100]:.0f} |",
        flush=True,
    )
    for client in clients:
        client.transport.abort()


# --- The whole.


def get(url, body=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)


def start_backend(controller, key, command):
    """Returns the path of its URL, and its address."""
    body = {"key": {"name": key}, "spawn_config": {"executable": {"command": command}}}
    connected = get(f"{controller}/ctrl/connect", body)
    # The proxy holds this until the backend is ready.
    urllib.request.urlopen(connected["url"], timeout=60).close()
    backends = get(f"{controller}/ctrl/backends")["backends"]
    address = next(backend["address"] for backend in backends if backend["id"] == connected["backend_id"])
    return "/" + connected["url"].split("/", 3)[3], address


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=lambda text: [int(part) for part in text.split(",")], default=[16, 64, 256])
    parser.add_argument("--seconds", type=int, default=8, help="for each run of requests")
    parser.add_argument("--repeat", type=int, default=3, help="runs of each kind, of which the median counts")
    parser.add_argument("--sockets", type=int, default=10_000, help="WebSockets at once; 0: none")
    parser.add_argument("--base-port", type=int, default=27_100)
    args = parser.parse_args()
    started, port = [], args.base_port
    host, controller = f"localhost:{port}", f"http://127.0.0.1:{port + 1}"

    def start(name, command):
        with open(f"{directory}/{name}.log", "w") as log:
            started.append(subprocess.Popen(command, stdout=log, stderr=log))
        return started[-1]

    with tempfile.TemporaryDirectory(prefix="bench-proxy-") as directory:
        # The workers of nginx run as another user.
        os.chmod(directory, 0o755)
        try:
            dev = start("dev", [f"{PROGRAMS}/holdfast", "dev", "--base-port", str(port), "--data-dir", f"{directory}/dev"])
            while " ready " not in open(f"{directory}/dev.log").read():
                if dev.poll() is not None:
                    sys.exit(open(f"{directory}/dev.log").read())
                time.sleep(0.1)
            script = f"{directory}/backend.sh"
            with open(script, "w") as file:
                answer = f'listen 127.0.0.1:PORT backlog=4096; location / {{ return 200 "{"x" * 1024}"; }}'
                settings = nginx_settings(f"{directory}/backend", 1, "access_log off;", answer)
                command = start_nginx(f"{directory}/backend", settings)
                template, command[2] = command[2], f"{directory}/backend/run.conf"
                file.write(f'sed "s/:PORT/:$PORT/" {template} > {command[2]}\nexec {" ".join(command)}\n')
            page, page_address = start_backend(controller, "page", ["/bin/sh", script])
            echo, echo_address = start_backend(controller, "echo", [sys.executable, os.path.abspath(__file__), "echo"])

            # A proxy of its own for the WebSockets, or more if it could not open enough files.
            count = -(-args.sockets // int(open_files() * SOCKETS_PER_FILE))
            ours = [port + 10 + number for number in range(max(count, 1))]
            for own in ours:
                flags = ["--controller", controller, "--cluster", host, "--listen", f"127.0.0.1:{own}"]
                start(f"proxy-{own}", [f"{PROGRAMS}/holdfast-proxy", *flags])
            other = port + 50
            http = f"""access_log {directory}/access.log; map $http_upgrade $connection_header {{ default upgrade; '' ''; }}
upstream page {{ server {page_address}; keepalive 1024; keepalive_timeout 2s; keepalive_requests 1000000000; }}
upstream echo {{ server {echo_address}; }}"""
            headers = """proxy_http_version 1.1; proxy_read_timeout 1h; proxy_set_header Host $http_host;
proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $connection_header;
proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Proto $scheme;
proxy_set_header X-Request-Id $request_id;"""
            server = f"""listen 127.0.0.1:{other} backlog=4096; {headers}
location / {{ proxy_pass http://page; }} location /echo {{ proxy_pass http://echo; }}"""
            start("nginx", start_nginx(f"{directory}/nginx", nginx_settings(f"{directory}/nginx", "auto", http, server)))
            time.sleep(1)

            # In the order in which they were started: dev, our proxies, nginx.
            ours_pids = Processes(*(process.pid for process in started[1:-1]))
            nginx_pids = Processes(started[-1].pid)
            proxies = {
                "holdfast-proxy": (f"http://127.0.0.1:{ours[0]}{page}", ours_pids),
                "nginx": (f"http://127.0.0.1:{other}/", nginx_pids),
            }
            if args.sockets:
                print("| proxy | WebSockets | KiB each | CPU to open, µs | CPU to echo, µs | CPU while quiet | p99, ms |")
                print("| --- | --- | --- | --- | --- | --- | --- |")
                for name, ports, path, pids in (("holdfast-proxy", ours, echo, ours_pids), ("nginx", [other], "/echo", nginx_pids)):
                    asyncio.run(measure_sockets(name, ports, path, host, args.sockets, pids))
                print()
            compare_requests(proxies, host, args)
        finally:
            for process in reversed(started):
                process.terminate()
                process.wait()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files(), open_files()))
    if sys.argv[1:] == ["echo"]:
        asyncio.run(serve_echo())
    else:
        main()
