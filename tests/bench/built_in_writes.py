"""Writes of one row to SQLite databases: their latency and rate compared with MinIO, and their latency under faults."""

import argparse
import os
import shlex
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from statistics import median, quantiles
from threading import Thread

from built_in_site import BUILT_IN, CONTROLLERS, BuiltInCluster
from harness import BUCKET, MB, MIB, Backend, Controller, Drone, Failure, Http, Machine, Minio, make_database, print_head, print_row, require
from saves_site import SERVER, WRITES_PER_TURN, Target, copy_of, settle, times_ms
from saves_writes import DATABASE_BYTES

#: What the relay adds to a round trip.
FAR_MS = 30
#: Of each of the many keys of `rate`.
SMALL_DATABASE_BYTES = MB
STARTS_AT_ONCE = 4
COPY_DISK_BYTES = 2_000 * MB


class DelayingRelay:
    """Delays all bytes by half of FAR_MS in each direction, and does not limit their rate."""

    def __init__(self, machine: Machine, server_port: int) -> None:
        self.port, self.server_port = machine.free_port(), server_port
        self.listener = machine.stack.enter_context(socket.create_server(("127.0.0.1", self.port)))
        Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self.listener.accept()[0]
                server = socket.create_connection(("127.0.0.1", self.server_port))
                for source, sink in ((client, server), (server, client)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    queue: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
                    Thread(target=self.receive, args=(source, queue), daemon=True).start()
                    Thread(target=self.send, args=(sink, queue), daemon=True).start()

    @staticmethod
    def receive(source: socket.socket, queue: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := source.recv(MIB):
                queue.put((time.monotonic() + FAR_MS / 2_000, data))
        queue.put((0, b""))

    @staticmethod
    def send(sink: socket.socket, queue: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            for due, data in iter(queue.get, (0, b"")):
                time.sleep(max(0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Writer:
    """A key that runs saves_backend.py on a copy of `database`, and its client at the proxy."""

    def __init__(self, cluster: BuiltInCluster, proxy_port: int, database: Path, drone: Drone, number: int = 0) -> None:
        self.cluster, api = cluster, Http(cluster.api.port)
        first = shlex.join(["cp", str(database), "db"])
        with closing(api.connection):
            self.backend = Backend(api, f"{drone.name}-{number}", drone, files=True, first=first, command=(*SERVER, "db"))
        self.target = Target(cluster.machine, proxy_port, f"/{self.backend.connected['token']}/")
        self.write = partial(self.target.request, "POST")

    def turn(self) -> list[float]:
        before = self.backend.drone.counter("saves")
        result = times_ms(self.write, WRITES_PER_TURN)
        # The drone may count the last save after its response.
        saves = self.backend.drone.counter("saves") - before
        require(saves >= WRITES_PER_TURN - 1, f"{WRITES_PER_TURN} writes were acknowledged after only {saves} saves")
        return result

    def write_until(self, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            self.write()
            count += 1
        return count

    def verify(self) -> None:
        self.cluster.verify(self.backend.key, copy_of(self.backend))


def writer_factory(cluster: BuiltInCluster, database_bytes: int) -> Callable[..., Writer]:
    database = cluster.machine.directory / "rows"
    make_database(database, database_bytes)
    return partial(Writer, cluster, cluster.start_proxy(), database)


def measure_latency(machine: Machine, args: argparse.Namespace) -> None:
    relay = DelayingRelay(machine, Minio(machine).http.port)
    cluster = BuiltInCluster(machine)
    drones = {
        "the built-in store": cluster.add_drone_on("dr-built-in", BUILT_IN),
        "one local MinIO": cluster.add_drone_on("dr-near", f"s3://{BUCKET}/near"),
        f"that MinIO {FAR_MS} ms away": cluster.add_drone_on("dr-far", f"s3://{BUCKET}/far", AWS_ENDPOINT=f"http://127.0.0.1:{relay.port}"),
    }
    writers = list(map(writer_factory(cluster, DATABASE_BYTES), drones.values()))
    for writer in writers:
        settle(writer.target)
        writer.turn()
    os.sync()
    samples: list[list[float]] = [[] for _ in writers]
    for _ in range(2 * args.repeat):
        for writer, times in zip(writers, samples, strict=True):
            times += writer.turn()
    writers[0].verify()

    ours, near, far = map(median, samples)
    print_head(f"one client's SQLite write, {len(samples[0])} times, ms", ["median", "p95"])
    for what, times in zip(drones, samples, strict=True):
        print_row(what, [f"{median(times):.1f}", f"{quantiles(times, n=20)[-1]:.1f}"])
    print_row("built-in, × local MinIO", [f"{ours / near:.2f}", ""], "at most 1.25", [ours / near <= 1.25, True])
    print_row(f"built-in, × MinIO {FAR_MS} ms away", [f"{ours / far:.2f}", ""], "under 0.5", [ours / far < 0.5, True])


def rate_of(writers: list[Writer], seconds: int) -> float:
    os.sync()
    began = time.monotonic()
    with ThreadPoolExecutor(len(writers)) as pool:
        count = sum(pool.map(lambda writer: writer.write_until(began + seconds), writers))
    return count / (time.monotonic() - began)


def measure_rate(machine: Machine, args: argparse.Namespace) -> None:
    Minio(machine)
    cluster = BuiltInCluster(machine)
    drones = cluster.add_drone_on("dr-built-in", BUILT_IN), cluster.add_drone_on("dr-near", f"s3://{BUCKET}/near")
    start = writer_factory(cluster, SMALL_DATABASE_BYTES)
    with ThreadPoolExecutor(STARTS_AT_ONCE) as pool:
        groups = [list(pool.map(partial(start, drone), range(args.writers))) for drone in drones]
        # The first save uploads everything.
        list(pool.map(lambda writer: writer.write(), groups[0] + groups[1]))
    for writers in groups:
        rate_of(writers, 1)
    rates: list[list[float]] = [[], []]
    for _ in range(args.repeat):
        for writers, values in zip(groups, rates, strict=True):
            values.append(rate_of(writers, args.seconds))
            # MinIO must not pay for a third copy that catches up.
            cluster.wait_complete()
    groups[0][0].verify()

    ours, theirs = map(median, rates)
    print_head(f"{args.writers} keys writing at once", ["writes per second"])
    print_row("the built-in store", [f"{ours:,.0f}"])
    print_row("one local MinIO", [f"{theirs:,.0f}"])
    print_row("built-in, × MinIO", [f"{ours / theirs:.2f}"], "at least 1", [ours >= theirs])


def mount_disk(machine: Machine, name: str) -> Path:
    image, root = machine.directory / f"{name}.img", machine.directory / name
    root.mkdir()
    image.touch()
    os.truncate(image, COPY_DISK_BYTES)
    machine.run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
    machine.run("mount", "-o", "loop", image, root)
    machine.stack.callback(machine.run, "umount", root)
    return root


@contextmanager
def stopped(member: Controller) -> Iterator[None]:
    member.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        member.process.send_signal(signal.SIGCONT)


@contextmanager
def frozen(member: Controller) -> Iterator[None]:
    root = member.replica.parent
    require(root.is_mount(), f"{root} is not a file system of its own")
    member.machine.run("fsfreeze", "--freeze", root)
    try:
        yield
    finally:
        member.machine.run("fsfreeze", "--unfreeze", root)


def measure_fault(writer: Writer, what: str, fault: Callable[[Controller], AbstractContextManager[None]], count: int) -> None:
    """Each controller in turn has the fault. The drone sends to the first one."""
    failures = []

    def write() -> None:
        try:
            writer.write()
        except (OSError, Failure) as error:
            failures.append(error)

    for member in writer.cluster.members:
        writer.cluster.wait_complete()
        healthy = times_ms(writer.write, count)
        role = "the leader" if member is writer.cluster.leader() else "a follower"
        failures.clear()
        with fault(member):
            times = times_ms(write, count)
        ratio = median(times) / median(healthy)
        cells = [f"{median(healthy):.1f}", f"{median(times):.1f}", f"{ratio:.2f}", f"{max(times):.0f}", str(len(failures))]
        met = [True, True, ratio <= 1.5, True, not failures]
        print_row(f"{what}: {member.name}, {role}", cells, "at most 1.5 ×, and none fails", met)


def measure_faults(machine: Machine, args: argparse.Namespace) -> None:
    require(os.geteuid() == 0, "it needs root, to mount and freeze file systems")
    cluster = BuiltInCluster(machine, [mount_disk(machine, f"disk-{number}") / "copy" for number in range(1, CONTROLLERS + 1)])
    writer = writer_factory(cluster, DATABASE_BYTES)(cluster.add_drone_on("dr-built-in", BUILT_IN))
    settle(writer.target)
    writer.turn()
    count = 2 * args.repeat * WRITES_PER_TURN
    print_head(f"one client's write, {count} times", ["median before, ms", "median during, ms", "×", "slowest, ms", "failed"])
    measure_fault(writer, "SIGSTOP", stopped, count)
    measure_fault(writer, "a frozen copy", frozen, count)
    settle(writer.target)
    writer.verify()
