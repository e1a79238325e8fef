"""What a large upload, and the rebuilding of a copy, do to the log that shares their disk."""

import argparse
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import quantiles
from threading import Event

from built_in_site import BUILT_IN, BuiltInCluster, wait_long
from harness import MB, Backend, Drone, Failure, Http, Machine, memory_mib, print_head, print_row, require, say, wait_until
from saves_site import Metrics, copy_of

HELD_KEYS, TTL_MS = 20, 6_000
#: Between two connects of one kind.
CONNECT_EVERY_S = 0.04
SLEEP = ("sleep", "86400")
#: The file that a controller writes when it takes a directory for its copy.
MARKER = "keys/COPY"


@dataclass
class Connects:
    times_ms: list[float]
    failed: int

    def p99_ms(self) -> float:
        return quantiles(self.times_ms, n=100, method="inclusive")[-1]


@dataclass
class Phase:
    seconds: float
    elections: int
    lapsed_keys: int
    #: The connects that find a key's backend, and those that start one.
    connects: list[Connects]
    memory_growths_mib: list[float]


def send_connects(port: int, request: object, done: Event) -> Connects:
    """A connect that is sent late counts from when it was due, so that a stall weighs as much as it would for many clients."""
    api, result, due = Http(port), Connects([], 0), time.monotonic()
    with closing(api.connection):
        while not done.is_set() or len(result.times_ms) < 2:
            if (pause := due - time.monotonic()) > 0:
                time.sleep(pause)
                due = time.monotonic()
            try:
                api.post("/ctrl/connect", request)
            except (OSError, Failure):
                result.failed += 1
            result.times_ms.append((time.monotonic() - due) * 1_000)
            due += CONNECT_EVERY_S
    return result


class Bystanders:
    """Keys without files, which must not notice the bulk."""

    def __init__(self, cluster: BuiltInCluster, drone: Drone) -> None:
        self.cluster = cluster
        start = partial(Backend, cluster.api, drone=drone, files=False, command=SLEEP, ready="none", ttl_ms=TTL_MS)
        self.held = [start(f"held-{number}") for number in range(HELD_KEYS)]
        require(self.held[0].connected["ttl_ms"] == TTL_MS, f"a key has another ttl: {self.held[0].connected}")
        self.requests = [self.held[0].request, {"spawn_config": {"executable": {"command": ["true"]}, "ready": "none"}}]

    def term(self) -> int:
        return int(max(Metrics.read(member.http)["holdfast_term"] for member in self.cluster.members))

    def running(self) -> int:
        return sum(self.cluster.api.get(f"/pub/b/{it.connected['backend_id']}/status")["status"] == "ready" for it in self.held)

    def watch(self, work: Callable[[], None]) -> Phase:
        os.sync()
        pids = [member.process.pid for member in self.cluster.members]
        term, running, done = self.term(), self.running(), Event()
        for pid in pids:
            # This resets VmHWM to VmRSS.
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        before_mib, began = [memory_mib(pid, "VmRSS") for pid in pids], time.monotonic()
        with ThreadPoolExecutor(len(self.requests)) as pool:
            senders = [pool.submit(send_connects, self.cluster.api.port, request, done) for request in self.requests]
            try:
                work()
            finally:
                done.set()
        seconds = time.monotonic() - began
        growths_mib = [memory_mib(pid, "VmHWM") - before for pid, before in zip(pids, before_mib, strict=True)]
        return Phase(seconds, self.term() - term, running - self.running(), [it.result() for it in senders], growths_mib)


def print_phases(size_mb: int, idle: Phase, phases: list[Phase]) -> None:
    def row(what: str, figure: Callable[[Phase], float], digits: int, bar: str = "", is_met: Callable[[float], bool] | None = None) -> None:
        met = [True, *(is_met(figure(it)) for it in phases)] if is_met else None
        print_row(what, [f"{figure(it):.{digits}f}" for it in (idle, *phases)], bar, met)

    def connect_rows(kind: int, what: str) -> None:
        row(f"p99 of connects that {what}, ms", lambda it: it.connects[kind].p99_ms(), 1)
        row("the same, × idle", lambda it: it.connects[kind].p99_ms() / idle.connects[kind].p99_ms(), 2, "at most 3", lambda it: it <= 3)

    def memory_row(at: int) -> None:
        row(f"peak memory growth of controller {at + 1}, MiB", lambda it: it.memory_growths_mib[at], 0, "under 100", lambda it: it < 100)

    print_head(f"{size_mb:,} MB on the log's disk", ["idle", "an upload", "rebuilding a copy"])
    row("seconds", lambda it: it.seconds, 0)
    row("elections", lambda it: it.elections, 0, "none", lambda it: it == 0)
    row(f"lapsed keys, of {HELD_KEYS} with ttl {TTL_MS // 1_000} s", lambda it: it.lapsed_keys, 0, "none", lambda it: it == 0)
    row("failed connects", lambda it: sum(kind.failed for kind in it.connects), 0, "none", lambda it: it == 0)
    connect_rows(0, "find a backend")
    connect_rows(1, "start a backend")
    for at in range(len(idle.memory_growths_mib)):
        memory_row(at)


def measure_bulk(machine: Machine, args: argparse.Namespace) -> None:
    cluster, size = BuiltInCluster(machine), args.bulk_mb * MB
    drone = cluster.add_drone_on("dr-built-in", BUILT_IN)
    large = Backend(cluster.api, "large", drone, command=SLEEP, ready="none")
    directory = copy_of(large)
    say("writing the data")
    with (directory / "data").open("wb") as file:
        for _ in range(args.bulk_mb):
            file.write(os.urandom(MB))
            # One sync of gigabytes can stall the controllers, which share the disk.
            os.fdatasync(file)
    os.sync()
    bystanders = Bystanders(cluster, drone)
    idle = bystanders.watch(partial(time.sleep, args.idle_seconds))
    require(not any(it.failed for it in idle.connects), "connects fail on an idle cluster")

    def upload() -> None:
        say("uploading")
        cluster.api.post(f"/ctrl/b/{large.connected['backend_id']}/soft-terminate", {})
        wait_long("the upload", lambda: large.saved_bytes() >= size)
        cluster.wait_complete(size)

    uploading = bystanders.watch(upload)
    emptied = cluster.follower()

    def rebuild() -> None:
        say(f"emptying the copy of {emptied.name}")
        # Deleting gigabytes would load the disk too.
        emptied.replica.rename(machine.directory / "emptied")
        emptied.replica.mkdir(mode=0o700, exist_ok=True)
        wait_until(f"{emptied.name} to notice its empty directory", (emptied.replica / MARKER).exists)
        cluster.wait_complete(size)

    print_phases(args.bulk_mb, idle, [uploading, bystanders.watch(rebuild)])
    cluster.verify(large.key, directory, [emptied])
