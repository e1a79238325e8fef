#!/usr/bin/env python3
"""What one tenant's excess does to another on the same drone. `make bench NAME=neighbours` runs it; README.md has the method."""

import argparse
import itertools
import json
import multiprocessing
import os
import socket
import tarfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event, Lock, Thread

from built_in_site import wait_long
from harness import (
    BUCKET,
    MB,
    PROGRAMS,
    ROOT,
    Backend,
    Http,
    Machine,
    Minio,
    install_tools,
    print_head,
    print_row,
    require,
    run_main,
    say,
    temporary_machine,
)
from saves_site import App, Site, Target, positive

GREEDY = "greedy"
SLEEP = ("sleep", "86400")
SEGMENT_BYTES = 32 << 10
#: Between two operations of one kind.
PAUSE_S = 0.2
QUOTA_BYTES = 200 * MB
FILL = "while :; do head -c 4M /dev/urandom >>data; sleep 0.1; done"


def relay(listener: socket.socket, port: int, bytes_per_second: int) -> None:
    """All uploads share one link, a segment at a time. Downloads are not limited."""
    link = Lock()
    free_at = 0.0

    def up(client: socket.socket, server: socket.socket) -> None:
        nonlocal free_at
        with suppress(OSError), client, server:
            while data := client.recv(SEGMENT_BYTES):
                with link:
                    sent_at = free_at = max(free_at, time.monotonic()) + len(data) / bytes_per_second
                time.sleep(max(0, sent_at - time.monotonic()))
                server.sendall(data)
            server.shutdown(socket.SHUT_RDWR)

    def down(client: socket.socket, server: socket.socket) -> None:
        buffer = memoryview(bytearray(1 << 20))
        with suppress(OSError):
            while count := server.recv_into(buffer):
                client.sendall(buffer[:count])
            client.shutdown(socket.SHUT_RDWR)

    while True:
        ends = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
        for end in ends:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for direction in (up, down):
            Thread(target=direction, args=ends, daemon=True).start()


def wake(api: Http, namespace: str, name: str) -> None:
    api.post("/ctrl/key/wake", {"name": name, "namespace": namespace, "template": "job", "in_seconds": 0})


def last_backend(api: Http, namespace: str, name: str) -> dict[str, str]:
    backends: list[dict[str, str]] = api.get(f"/ctrl/key/status?name={name}&namespace={namespace}")["backends"]
    return backends[0] if backends else {}


class QuietTenant:
    """Each of its operations has a connection of its own, and fails the run if it fails."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.numbers = itertools.count()
        app = App(site, "writer")
        app.settle()
        write = partial(Target(site.machine, site.proxy_port, app.target.path).request, "POST")
        self.operations: dict[str, Callable[[], object]] = {
            "a write": write,
            "a first start": partial(self.start, Http(site.api.port)),
            "an alarm, until its program runs": partial(self.ring, Http(site.api.port)),
        }

    def start(self, api: Http) -> None:
        Backend(api, f"new-{next(self.numbers)}", self.site.drone, files=True, command=("sleep", "1"), ready="none")

    def ring(self, api: Http) -> None:
        name = f"alarm-{next(self.numbers)}"
        wake(api, "", name)
        while last_backend(api, "", name).get("status") not in ("ready", "terminated"):
            time.sleep(0.01)

    def watch(self, work: Callable[[], None]) -> dict[str, list[float]]:
        done = Event()

        def repeat(operation: Callable[[], object]) -> list[float]:
            times_ms = []
            while not done.wait(PAUSE_S):
                began = time.perf_counter()
                operation()
                times_ms.append((time.perf_counter() - began) * 1_000)
            return times_ms

        with ThreadPoolExecutor(len(self.operations)) as pool:
            running = {name: pool.submit(repeat, operation) for name, operation in self.operations.items()}
            try:
                work()
            finally:
                done.set()
        return {name: it.result() for name, it in running.items()}


class GreedyTenant:
    def __init__(self, site: Site, direct: dict[str, str], args: argparse.Namespace) -> None:
        self.api = site.api
        self.args = args
        machine = site.machine
        say(f"importing {args.keys} keys")
        data = machine.directory / "data"
        data.write_bytes(os.urandom(args.key_mb * MB))
        with tarfile.open(machine.directory / "data.tar", "w") as archive:
            archive.add(data, "data")
        inherited = machine.variables
        machine.variables = direct
        store = f"s3://{BUCKET}/{machine.directory.name}"
        command = (PROGRAMS / "holdfast", "--controller", f"http://127.0.0.1:{self.api.port}", "files", "import")
        for number in range(args.keys):
            machine.run(*command, f"asleep-{number}", "data.tar", "--namespace", GREEDY, "--files-store", store)
        machine.variables = inherited
        upload = ("sh", "-c", f"head -c {args.upload_mb * MB} /dev/urandom >data && exec sleep 86400")
        self.connect("upload", upload, {"save": "interval", "every_seconds": 86_400})

        def is_written() -> bool:
            return any(it.stat().st_size == args.upload_mb * MB for it in site.drone.directory.glob("files/copies/*/data/data"))

        wait_long("the data of the upload", is_written)
        os.sync()

    def connect(self, name: str, command: tuple[str, ...], files: object) -> None:
        config = {"executable": {"command": command}, "files": files, "ready": "none"}
        self.api.post("/ctrl/connect", {"key": {"name": name, "namespace": GREEDY}, "spawn_config": config})

    def burst(self) -> None:
        """Begins all four kinds of excess, and returns when the wakes and the alarms are over."""
        self.api.post(f"/ctrl/b/{last_backend(self.api, GREEDY, 'upload')['id']}/soft-terminate", {})
        self.connect("filler", ("sh", "-c", FILL), {"max_bytes": QUOTA_BYTES})
        for number in range(self.args.keys):
            self.connect(f"asleep-{number}", SLEEP, True)
        for number in range(self.args.alarms):
            wake(self.api, GREEDY, f"job-{number}")
        for number in range(self.args.keys):
            self.wait_status(f"asleep-{number}", "ready")
        self.wait_status(f"job-{self.args.alarms - 1}", "terminated")

    def finish(self) -> None:
        self.wait_status("filler", "terminated")
        message = last_backend(self.api, GREEDY, "filler").get("message", "")
        require("files.max_bytes" in message, f"the filler has ended with {message!r}")
        path = f"/ctrl/key/files?name=upload&namespace={GREEDY}"
        wait_long("the upload", lambda: self.api.get(path)["state"] == "saved")

    def wait_status(self, name: str, status: str) -> None:
        wait_long(f"{name} to be {status}", lambda: last_backend(self.api, GREEDY, name).get("status") == status)


def measure(machine: Machine, args: argparse.Namespace) -> None:
    minio = Minio(machine)
    direct = dict(machine.variables)
    listener = socket.create_server(("127.0.0.1", 0), backlog=1_024)
    link = multiprocessing.Process(target=relay, args=(listener, minio.http.port, args.link_mb * MB), daemon=True)
    link.start()
    machine.stack.callback(link.kill)
    machine.variables = direct | {"AWS_ENDPOINT": f"http://127.0.0.1:{listener.getsockname()[1]}"}
    site = Site(machine, 3)
    job = {"executable": {"command": ["true"]}, "ready": "none", "allow": ["alarm"]}
    site.api.open("PUT", "/ctrl/templates/job", json.dumps(job).encode(), {"content-type": "application/json"}).read()
    greedy = GreedyTenant(site, direct, args)
    quiet = QuietTenant(site)
    phases = []
    for name, work in (("quiet", partial(time.sleep, args.quiet_seconds)), ("all four", greedy.burst), ("the rest", greedy.finish)):
        began = time.monotonic()
        phases.append(quiet.watch(work))
        say(f"{name}: {time.monotonic() - began:.0f} s")
    if not all(phases[-1].values()):
        # The upload has ended before the wakes and the alarms.
        phases.pop()
    print_head("another tenant's operations, ms", ["quiet", "during all four", "during the rest of the upload"][: len(phases)])
    for operation, base in phases[0].items():
        samples = [phase[operation] for phase in phases]
        print_row(f"{operation}: median (longest)", [f"{median(it):.0f} ({max(it):.0f})" for it in samples], "", None)
        ratios = [median(it) / median(base) for it in samples]
        print_row("the median, × quiet", [f"{it:.2f}" for it in ratios], "at most 3", [it <= 3 for it in ratios])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--upload-mb", type=positive, default=1_000)
    parser.add_argument("--link-mb", type=positive, default=10, help="what the link to the store uploads in a second")
    parser.add_argument("--keys", type=positive, default=50, help="keys that are woken")
    parser.add_argument("--key-mb", type=positive, default=100)
    parser.add_argument("--alarms", type=positive, default=1_000)
    parser.add_argument("--quiet-seconds", type=positive, default=10)
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 13 GB during the run")
    args = parser.parse_args()
    install_tools()
    with temporary_machine("neighbours-", args.dir) as root, root.part("neighbours") as machine:
        measure(machine, args)


if __name__ == "__main__":
    run_main("bench-neighbours", main)
