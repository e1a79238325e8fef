#!/usr/bin/env python3
"""What waiting alarms cost, and how late a burst of them starts. `make bench NAME=alarms` runs it.

docs/reference/further-figures.md has the method. A missed bar for CPU or lateness does not fail the run, but an alarm that is early or
not done does, and so does a key that lapses. A trial of about 20 s: --alarms 2000 --due 100 --window 3 --idle-seconds 2
"""

import argparse
import http.client
import json
import math
import os
import re
import select
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from harness import (
    MIB,
    PROGRAMS,
    ROOT,
    WAIT_S_MAX,
    Cluster,
    Failure,
    Http,
    Machine,
    memory_mib,
    print_head,
    print_row,
    require,
    require_programs,
    run_main,
    say,
    temporary_machine,
    wait_until,
)
from process_tree import cpu_s
from saves_site import Metrics, positive

#: Appends its key and the time to the file that its argument names. One write with O_APPEND cannot mix with another.
WORKER = r"""
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

int main(int argc, char **argv) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    int file = open(argv[1], O_WRONLY | O_APPEND);
    return dprintf(file, "%s %lld.%09ld\n", getenv("SESSION_BACKEND_KEY"), (long long)now.tv_sec, now.tv_nsec) < 0;
}
"""
BYSTANDER, BYSTANDER_TTL_MS = "bystander", 6_000
DAY_S = 86_400
#: Compactions have settled once no table file has changed for this long, or for --idle-seconds if that is less.
SETTLE_S = 10
#: Two idle measurements that differ by less than this, in percent of a core, count as equal.
NOISE_PERCENT = 1
LATENESS_MS_MAX = 1_000
CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.I)


# --- Setting alarms.


def key_name(number: int) -> str:
    """Distinct for each number below 2^32, and in no order, since sorted writes would spare RocksDB its compactions."""
    return f"user-{number * 2_654_435_761 % (1 << 32):08x}"


def waiting_alarm(number: int) -> str:
    """Between one and 31 days from now."""
    return f'{{"name":"{key_name(number)}","template":"worker","in_seconds":{DAY_S + number * 7_919 % (30 * DAY_S)}}}'


def timed_alarm(name: str, at_ms: int) -> str:
    second = datetime.fromtimestamp(at_ms // 1_000, UTC)
    return f'{{"name":"{name}","template":"worker","at":"{second:%Y-%m-%dT%H:%M:%S}.{at_ms % 1_000:03}Z"}}'


def is_complete(response: bytes) -> bool:
    head, separator, body = response.partition(b"\r\n\r\n")
    if not separator:
        return False
    if not (length := CONTENT_LENGTH.search(head)):
        raise Failure(f"a response has no Content-Length: {head!r}")
    return len(body) >= int(length[1])


def set_alarms(port: int, bodies: Iterable[str], connections: int) -> int:
    """Keeps one request in flight on each connection, and returns how many it had to repeat.

    It uses raw sockets, since `http.client` would take more CPU than the controllers. Pipelining would not help: a controller serves
    one request of a connection at a time.
    """
    head = f"POST /ctrl/key/wake HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\ncontent-length: "
    requests = (f"{head}{len(body)}\r\n\r\n{body}".encode() for body in bodies)
    in_flight: dict[int, tuple[socket.socket, bytes, bytes]] = {}
    repeated, succeeded_at = 0, time.monotonic()

    def send(connection: socket.socket, request: bytes | None) -> None:
        if request:
            connection.sendall(request)
            in_flight[connection.fileno()] = (connection, request, b"")
        else:
            poller.unregister(connection)

    with ExitStack() as stack, select.epoll() as poller:
        for _ in range(connections):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            poller.register(connection, select.EPOLLIN)
            send(connection, next(requests, None))
        while in_flight:
            ready = poller.poll(WAIT_S_MAX)
            require(ready, f"no wake has had a response for {WAIT_S_MAX} s")
            for descriptor, _ in ready:
                connection, request, response = in_flight.pop(descriptor)
                received = connection.recv(4096)
                require(received, "the controller has closed a connection during a wake")
                response += received
                if not is_complete(response):
                    in_flight[descriptor] = (connection, request, response)
                elif response[9:12] == b"200":
                    succeeded_at = time.monotonic()
                    send(connection, next(requests, None))
                elif response[9:12] in (b"503", b"504") and time.monotonic() < succeeded_at + WAIT_S_MAX:
                    repeated += 1
                    time.sleep(0.01)
                    send(connection, request)
                else:
                    raise Failure(f"a wake was refused: {response.decode(errors='replace')}")
    return repeated


# --- The cluster.


class Watch:
    """Records when each acquisition arrives. An event's own time is cluster time, which cannot be compared with an alarm's."""

    def __init__(self, port: int, index: int) -> None:
        self.port, self.position = port, str(index)
        #: The key and the wall-clock time of each acquisition.
        self.acquired: list[tuple[str, float]] = []
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self) -> None:
        while True:
            api = Http(self.port)
            with closing(api.connection), suppress(OSError, http.client.HTTPException, Failure):
                for line in api.open("GET", f"/ctrl/keys/watch?from={self.position}"):
                    if line.startswith(b"data:"):
                        now, event = time.time(), json.loads(line.removeprefix(b"data:"))
                        self.position = event["id"]
                        if event["kind"] == "acquired":
                            self.acquired.append((event["name"], now))
            time.sleep(0.1)


class Site:
    """Three controllers, drones, the template of the alarms, and kept keys that have nothing to do with them."""

    def __init__(self, machine: Machine, args: argparse.Namespace) -> None:
        worker, self.starts = machine.directory / "worker", machine.directory / "starts"
        worker.with_suffix(".c").write_text(WORKER)
        machine.run("cc", "-O2", "-static", "-o", worker, worker.with_suffix(".c"))
        self.starts.touch()
        cluster = Cluster(machine, 3, args.programs)
        self.api, self.controllers = cluster.api, cluster.members
        for number in range(1, args.drones + 1):
            cluster.add_drone(f"dr-{number}", None)
        self.put_template("worker", [str(worker), str(self.starts)], allow=["alarm"])
        self.put_template(BYSTANDER, ["sleep", str(DAY_S)], ttl_ms=BYSTANDER_TTL_MS)
        for number in range(args.bystanders):
            self.api.post("/ctrl/key/keep", {"name": f"{BYSTANDER}-{number}", "template": BYSTANDER})
        wait_until("the bystanders", lambda: len(self.bystanders()) == args.bystanders)
        self.watch = Watch(self.api.port, self.api.get("/ctrl/keys?limit=1")["index"])

    def put_template(self, name: str, command: list[str], **settings: object) -> None:
        body = json.dumps({"executable": {"command": command}, "ready": "none"} | settings).encode()
        self.api.open("PUT", f"/ctrl/templates/{name}", body, {"content-type": "application/json"}).read()

    def bystanders(self) -> dict[str, str]:
        """The ready backend of each. A backend has one fencing token, so the same id proves the same token."""
        keys = self.api.get(f"/ctrl/keys/kept?template={BYSTANDER}&limit=1000")["keys"]
        return {it["name"]: it["backend"]["id"] for it in keys if it.get("backend") and it["backend"]["status"] == "ready"}

    def alarms(self) -> int:
        return int(Metrics.read(self.api)["holdfast_alarms"])

    def metrics(self) -> Metrics:
        """The sum of all controllers, since each counts only while it leads."""
        return sum((Metrics.read(it.http) for it in self.controllers), Metrics({}))

    def cpu_s(self) -> float:
        return cpu_s(*(it.process.pid for it in self.controllers))

    def started(self) -> list[tuple[str, float]]:
        """The key and the wall-clock time of each start of the worker."""
        return [(name, float(at)) for name, at in map(str.split, self.starts.read_text().splitlines())]


# --- Waiting alarms.


def sizes(directory: Path, pattern: str = "*") -> dict[Path, int]:
    """The space that each file takes on the disk."""
    found = {}
    for path in directory.rglob(pattern):
        with suppress(FileNotFoundError):
            found[path] = path.stat().st_blocks * 512
    return found


@dataclass
class IdleCost:
    """CPU is that of all controllers together, and the rest that of the largest."""

    cpu_percent: float
    memory_mib: float
    disk_mib: float
    state_mib: float


def measure_idle(site: Site, seconds: int) -> IdleCost:
    def has_settled() -> bool:
        before = [sizes(it.directory, "*.sst") for it in site.controllers]
        time.sleep(min(SETTLE_S, seconds))
        return before == [sizes(it.directory, "*.sst") for it in site.controllers]

    os.sync()
    wait_until("compactions to settle", has_settled)
    began, before_s = time.monotonic(), site.cpu_s()
    time.sleep(seconds)
    return IdleCost(
        (site.cpu_s() - before_s) / (time.monotonic() - began) * 100,
        max(memory_mib(it.process.pid, "VmRSS") for it in site.controllers),
        max(sum(sizes(it.directory).values()) for it in site.controllers) / MIB,
        max(sum(sizes(it.directory / "state").values()) for it in site.controllers) / MIB,
    )


def load(site: Site, count: int, connections: int) -> float:
    """Returns the alarms that were set per second."""
    began, own_s, controllers_s = time.monotonic(), time.process_time(), site.cpu_s()
    repeated = set_alarms(site.api.port, map(waiting_alarm, range(count)), connections)
    elapsed_s, own_s, controllers_s = time.monotonic() - began, time.process_time() - own_s, site.cpu_s() - controllers_s
    print(
        f"\n{count:,} alarms were set in {elapsed_s:.0f} s, {count / elapsed_s:,.0f} per second, with {repeated:,} retries. "
        f"The controllers took {controllers_s / elapsed_s:.2f} cores, and the client {own_s / elapsed_s:.2f}.",
        flush=True,
    )
    wait_until(f"holdfast_alarms to reach {count}", lambda: site.alarms() == count)
    return count / elapsed_s


def print_idle(count: int, empty: IdleCost, full: IdleCost) -> None:
    costs, is_met = (empty, full), full.cpu_percent <= empty.cpu_percent + NOISE_PERCENT
    print_head("idle controllers", ["no alarms", f"{count:,} waiting"])
    bar = f"no more, within {NOISE_PERCENT} for noise"
    print_row("CPU of all three, % of a core", [f"{it.cpu_percent:.2f}" for it in costs], bar, [True, is_met])
    print_row("memory of the largest, MiB", [f"{it.memory_mib:.0f}" for it in costs])
    print_row("its data directory, MiB", [f"{it.disk_mib:.0f}" for it in costs])
    print_row("the state in it, MiB", [f"{it.state_mib:.0f}" for it in costs])


# --- Bursts.


def machine_ticks() -> tuple[int, int]:
    """The idle and the total time of all cores."""
    ticks = [int(it) for it in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


def wait_while_alarms_end(site: Site, left: int) -> int:
    """Returns how many alarms there are above `left`, once that is none or has stopped falling."""
    fewest, fell_at = site.alarms(), time.monotonic()
    while fewest > left and time.monotonic() < fell_at + WAIT_S_MAX:
        time.sleep(0.5)
        if (count := site.alarms()) < fewest:
            fewest, fell_at = count, time.monotonic()
    return fewest - left


def print_lateness(what: str, due_ms: dict[str, int], events: list[tuple[str, float]]) -> list[str]:
    """Judges the first event of each key, and returns the faults. A key without one is infinitely late."""
    first: defaultdict[str, float] = defaultdict(lambda: math.inf)
    for name, at in events:
        first[name] = min(first[name], at)
    late_ms = sorted(first[name] * 1_000 - at_ms for name, at_ms in due_ms.items())
    p50, p99 = (late_ms[math.ceil(share * len(late_ms)) - 1] for share in (0.5, 0.99))
    early, never = sum(it < 0 for it in late_ms), late_ms.count(math.inf)
    again = sum(name in due_ms for name, _ in events) - (len(due_ms) - never)
    cells = [f"{it:,.0f}" for it in (late_ms[0], p50, p99, late_ms[-1], never, again)]
    met = [not early, True, p99 < LATENESS_MS_MAX, True, not never, True]
    print_row(what, cells, f"none early or missing; p99 under {LATENESS_MS_MAX:,}", met)
    return [f"{what} was {fault} for {count} alarms" for fault, count in (("early", early), ("missing", never)) if count]


def measure_burst(site: Site, names: list[str], args: argparse.Namespace, set_per_s: float) -> list[str]:
    """Moves the alarms of these keys evenly into the next window, and returns the faults."""
    left = site.alarms() - len(names)
    begin_ms = int((time.time() + 2 + 3 * len(names) / set_per_s) * 1_000)
    due_ms = {name: begin_ms + number * args.window * 1_000 // len(names) for number, name in enumerate(names)}
    set_alarms(site.api.port, (timed_alarm(name, at_ms) for name, at_ms in due_ms.items()), args.connections)
    wait_s = begin_ms / 1_000 - time.time()
    require(wait_s > 0, "the alarms were not all moved before the first was due")
    time.sleep(wait_s)
    began, controllers_s, (idle_before, total_before) = time.monotonic(), site.cpu_s(), machine_ticks()
    time.sleep(args.window)
    cores, (idle, total) = (site.cpu_s() - controllers_s) / (time.monotonic() - began), machine_ticks()
    in_window = len(due_ms.keys() & {name for name, _ in site.started()})
    not_done = wait_while_alarms_end(site, left)

    print_head(f"{len(names):,} due in {args.window} s, lateness in ms", ["min", "p50", "p99", "max", "missing", "repeated"])
    faults = print_lateness("the key's acquisition", due_ms, site.watch.acquired.copy())
    faults += print_lateness("the program's start", due_ms, site.started())
    print(
        f"\nOf {len(names) / args.window:.0f} per second, {in_window / args.window:.0f} started within the window. Meanwhile the "
        f"controllers took {cores:.2f} cores, and the machine was {(idle - idle_before) / (total - total_before) * 100:.0f} % idle.",
        flush=True,
    )
    return faults + ([f"holdfast_alarms is {left + not_done} after the burst, not {left}"] if not_done else [])


# --- The whole run.


def measure(machine: Machine, args: argparse.Namespace) -> list[str]:
    """Returns the faults."""
    version = machine.run(args.programs / "holdfast-controller", "--version").strip()
    print(f"{version}; cores: {os.cpu_count()}, drones: {args.drones}")
    site = Site(machine, args)
    bystanders, before, term = site.bystanders(), site.metrics(), Metrics.read(site.api)["holdfast_term"]
    say("idle without alarms")
    empty = measure_idle(site, args.idle_seconds)
    say(f"setting {args.alarms:,} alarms")
    set_per_s = load(site, args.alarms, args.connections)
    say("idle with alarms")
    print_idle(args.alarms, empty, measure_idle(site, args.idle_seconds))
    loaded = site.metrics()

    faults, woken = [], list[str]()
    for count in args.due:
        say(f"{count:,} alarms in {args.window} s")
        names = [key_name(number) for number in range(len(woken), len(woken) + count)]
        woken += names
        faults += measure_burst(site, names, args, set_per_s)

    growths = (loaded - before, site.metrics() - loaded)
    expired = [it["holdfast_keys_expired_total"] for it in growths]
    replaced = len(bystanders.items() - site.bystanders().items())
    strays = {name for name, _ in site.watch.acquired.copy()} - {*woken, *bystanders}
    print_head("other keys", ["until the bursts", "during them"])
    print_row("keys that expired", [f"{it:.0f}" for it in expired], "none", [not it for it in expired])
    print_row("late renewals", [f"{it['holdfast_renewals_late_total']:.0f}" for it in growths])
    print(
        f"\nOf {len(bystanders)} kept keys of ttl {BYSTANDER_TTL_MS // 1_000} s, {replaced} lost their backend and token. "
        f"{len(strays)} keys were started without a due alarm. The term grew by {Metrics.read(site.api)['holdfast_term'] - term:.0f}."
    )
    counts = {"keys expired": int(sum(expired)), "kept keys lost their backend": replaced, "keys started unasked": len(strays)}
    return faults + [f"{count} {what}" for what, count in counts.items() if count]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--alarms", type=positive, default=1_000_000, help="alarms in all")
    parser.add_argument("--due", type=positive, nargs="+", default=[10_000, 3_000], help="how many of them are due in each burst")
    parser.add_argument("--window", type=positive, default=60, help="seconds over which the alarms of a burst are spread")
    parser.add_argument("--idle-seconds", type=positive, default=30, help="how long the idle controllers are measured, twice")
    parser.add_argument("--drones", type=positive, default=4)
    parser.add_argument("--bystanders", type=positive, default=40, help="kept keys that must not lapse, at most 1,000")
    parser.add_argument("--connections", type=positive, default=128, help="over which the alarms are set")
    parser.add_argument("--programs", type=lambda text: Path(text).resolve(), default=PROGRAMS, metavar="DIR", help="what to measure")
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 3 GB during the run")
    args = parser.parse_args()
    require(sum(args.due) <= args.alarms, f"--due adds up to {sum(args.due)}, which is more than --alarms {args.alarms}")
    require(args.bystanders <= 1_000, f"--bystanders must be at most 1000, got {args.bystanders}")
    require_programs(args.programs, "holdfast-controller", "holdfast-drone")
    with temporary_machine("alarms-", args.dir) as machine:
        faults = measure(machine, args)
        require(not faults, "; ".join(faults))


if __name__ == "__main__":
    run_main("bench-alarms", main)
