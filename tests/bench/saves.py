#!/usr/bin/env python3
"""What the saves of a running backend cost, compared with a plain PUT and Litestream on one MinIO. `make bench-saves` runs it.

docs/reference/performance.md has the method. PROGRAMS=DIR measures another build than target/release. A missed bar does not fail
the run, but a failed request does, and so does a write that was acknowledged without a save.
"""

import argparse
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median, quantiles

from files import (
    CLUSTER,
    MB,
    PROGRAMS,
    ROOT,
    TOOLS,
    Backend,
    Cluster,
    Drone,
    Failure,
    Http,
    Litestream,
    Machine,
    Minio,
    Samples,
    install_tools,
    make_database,
    print_head,
    print_row,
    print_setup,
    require,
    say,
    wait_until,
)
from process_tree import SUPERVISORS, cpu_s, descendants, killing_leftovers

PARTS = ("latency", "rates", "plain", "idle")
SERVER = (sys.executable, "-I", str(Path(__file__).resolve().with_name("saves_backend.py")))
DATABASE_BYTES = 10 * MB
CLIENTS = 64
#: One system makes so many writes in a row, so that each save follows the last at once, before the next system has its turn.
WRITES_PER_TURN = 25
STARTS_PER_TURN = 10
#: Two builds that differ by less than this share count as equally fast.
NOISE = 0.05

#: Two periods of `every_seconds`, since a file that was read just after its last change is read once more.
SETTLE_S = 22
#: A drone measures a new backend twice, 5 s apart.
SETTLE_WITHOUT_FILES_S = 12
STARTS_AT_ONCE = 8
WRITE_SMALL_FILES = 'for name in a b c d e; do printf "%4000s" "$name" >"$name"; done'

FILES = "holdfast_drone_files_"
STOPS = f"{FILES}stop_seconds"


# --- Metrics and load.


@dataclass
class Metrics:
    """The series of a program's /metrics, or by how much they have grown."""

    series: dict[str, float]

    @staticmethod
    def read(http: Http) -> "Metrics":
        found = re.findall(r"^(holdfast_\S+) (\S+)$", http.open("GET", "/metrics").read().decode(), re.M)
        return Metrics({name: float(value) for name, value in found})

    def __sub__(self, earlier: "Metrics") -> "Metrics":
        return Metrics({name: value - earlier.series.get(name, 0) for name, value in self.series.items()})

    def __add__(self, other: "Metrics") -> "Metrics":
        return Metrics(self.series | {name: value + self.series.get(name, 0) for name, value in other.series.items()})

    def __getitem__(self, name: str) -> float:
        """The sum over all labels."""
        values = [value for series, value in self.series.items() if series.split("{")[0] == name]
        require(values, f"there is no metric {name}")
        return sum(values)

    def mean_ms(self, histogram: str) -> float:
        require(self[f"{histogram}_count"], f"{histogram} has counted nothing")
        return self[f"{histogram}_sum"] / self[f"{histogram}_count"] * 1_000

    def shares(self, histogram: str) -> dict[float, float]:
        """For each bucket, its upper bound in ms and the share of the samples up to there."""
        buckets = {name: count for name, count in self.series.items() if name.startswith(f"{histogram}_bucket")}
        return {float(name.split('le="')[1].split('"')[0]) * 1_000: it / self[f"{histogram}_count"] for name, it in buckets.items()}


class Target:
    """A backend's URL, at a proxy or at the backend itself."""

    def __init__(self, machine: Machine, port: int, path: str = "/") -> None:
        self.machine, self.http, self.path = machine, Http(port), path
        wait_until(f"a response on port {port}", partial(self.request, "GET"))

    def request(self, method: str) -> bool:
        return self.http.open(method, self.path, headers={"host": CLUSTER}).read() == b""

    def load(self, method: str, clients: int, seconds: int) -> tuple[int, float]:
        """Returns the number of responses, and their rate."""
        script = self.machine.directory / f"{method}.lua"
        script.write_text(f'wrk.method = "{method}"\n')
        url = f"http://127.0.0.1:{self.http.port}{self.path}"
        flags = f"--threads 1 --connections {clients} --duration {seconds}s --timeout 60s".split()
        text = self.machine.run("wrk", *flags, "--script", script, "--header", f"Host: {CLUSTER}", url)
        found = re.search(r" ([1-9]\d*) requests in.*Requests/sec:\s+(\S+)", text, re.S)
        if not found or "Non-2xx" in text or "Socket errors" in text:
            raise Failure(f"requests have failed:\n{text}")
        # The next measurement must not pay for the requests that wrk has abandoned.
        self.request(method)
        return int(found[1]), float(found[2])


class Site:
    """A new cluster with a drone and a proxy, so that no measurement pays for what an earlier one has left."""

    def __init__(self, machine: Machine, controllers: int, programs: Path = PROGRAMS, *, has_store: bool = True) -> None:
        self.machine, cluster = machine, Cluster(machine, controllers, programs)
        self.api, self.drone = cluster.api, cluster.add_drone("dr-a", machine.directory.name if has_store else None)
        self.proxy_port = machine.free_port()
        flags = f"--controller {cluster.urls} --cluster {CLUSTER} --listen 127.0.0.1:{self.proxy_port}".split()
        self.proxy = machine.start("proxy", programs / "holdfast-proxy", *flags)

    def serve(self, key: str, database: Path, *, files: bool) -> Backend:
        """Starts saves_backend.py on a copy of `database`."""
        copy = "db" if files else str(self.machine.directory / f"{key}.db")
        first = shlex.join(["cp", str(database), copy])
        return Backend(self.api, key, self.drone, files=files, first=first, command=(*SERVER, copy))

    def through_proxy(self, backend: Backend) -> Target:
        return Target(self.machine, self.proxy_port, f"/{backend.connected['token']}/")


def times_ms(action: Callable[[], object], count: int) -> list[float]:
    result = []
    for _ in range(count):
        began = time.perf_counter()
        action()
        result.append((time.perf_counter() - began) * 1_000)
    return result


# --- Writes.


class SyncedByLitestream:
    """The same program, whose writes wait for Litestream. No proxy is in the way."""

    def __init__(self, machine: Machine, store: Minio, source: Path) -> None:
        litestream = Litestream(machine, store, source)
        control, port = machine.directory / "litestream.sock", machine.free_port()
        litestream.config.write_text(json.dumps(litestream.settings | {"socket": {"enabled": True, "path": str(control)}}))
        machine.start("backend", *SERVER, litestream.database, control, PORT=str(port))
        self.target = Target(machine, port)
        machine.start("litestream", TOOLS / "bin/litestream", "replicate", "-config", litestream.config)
        wait_until("Litestream's control socket", control.exists)


class Writes:
    """One backend under `response`, and one without files."""

    def __init__(self, site: Site, store: Minio, database: Path) -> None:
        self.site, self.store, self.database = site, store, database
        unsaved = site.serve("unsaved", database, files=False)
        self.unsaved, self.direct = site.through_proxy(unsaved), Target(site.machine, unsaved.port())
        self.saved = site.through_proxy(site.serve("saved", database, files=True))
        # The first save uploads everything.
        self.saved.request("POST")
        #: The growth of the drone's metrics under each load.
        self.growths: defaultdict[str, Metrics] = defaultdict(lambda: Metrics({}))

    def put(self, body: bytes) -> None:
        self.store.open("PUT", f"plain/{secrets.token_hex(8)}", body=body).read()

    def measure_latency(self, turns: int) -> None:
        samples: Samples = defaultdict(list)
        drone, leader = self.site.drone.http, Metrics.read(self.site.api)
        with self.site.machine.part("litestream") as machine:
            litestream = SyncedByLitestream(machine, self.store, self.database).target
            for target in (self.saved, self.unsaved, litestream):
                times_ms(partial(target.request, "POST"), WRITES_PER_TURN)
            os.sync()
            for _ in range(turns):
                before = Metrics.read(drone)
                samples["saved"] += times_ms(partial(self.saved.request, "POST"), WRITES_PER_TURN)
                growth = Metrics.read(drone) - before
                self.growths["one client, in turns"] += growth
                # The drone may count the last save after its response.
                saves = growth[f"{FILES}saves_total"]
                require(saves >= WRITES_PER_TURN - 1, f"{WRITES_PER_TURN} writes were acknowledged after only {saves:.0f} saves")
                samples["bytes"].append(growth[f"{FILES}uploaded_bytes_total"] / saves)
                # The median leaves out the large save after a checkpoint, which would make the bar easier.
                samples["put"] += times_ms(partial(self.put, os.urandom(int(median(samples["bytes"])))), WRITES_PER_TURN)
                samples["unsaved"] += times_ms(partial(self.unsaved.request, "POST"), WRITES_PER_TURN)
                samples["litestream"] += times_ms(partial(litestream.request, "POST"), WRITES_PER_TURN)
        commits, growth = Metrics.read(self.site.api) - leader, self.growths["one client, in turns"]

        def row(what: str, name: str, bar: str = "", is_met: bool | None = None) -> None:
            cells = [f"{median(samples[name]):.1f}", f"{quantiles(samples[name], n=20)[-1]:.1f}"]
            print_row(what, cells, bar, None if is_met is None else [is_met, True])

        ours, limit = median(samples["saved"]), median(samples["put"]) + 15
        print_head(f"one client, {len(samples['saved'])} writes, ms", ["median", "p95"])
        row("a write without saves", "unsaved")
        row(f"a plain PUT of a save's {median(samples['bytes']) / 1_000:.0f} kB", "put")
        row("a write under `response`", "saved", f"at most the PUT plus 15: {limit:.1f}", ours <= limit)
        row("a write and Litestream's `sync -wait`", "litestream", "no faster than ours", median(samples["litestream"]) >= ours)
        print(
            f"\nOn average a save stops the backend for {growth.mean_ms(STOPS):.1f} ms and makes "
            f"{growth[f'{FILES}store_requests_total'] / growth[f'{FILES}saves_total']:.2f} requests to the store, "
            f"and the leader commits an entry in {commits.mean_ms('holdfast_commit_seconds'):.1f} ms."
        )

    def measure_rates(self, seconds: int, repeat: int) -> None:
        rates: defaultdict[tuple[Target, int], list[float]] = defaultdict(list)
        for _ in range(repeat):
            for clients in (1, CLIENTS):
                for target in (self.saved, self.unsaved, self.direct):
                    os.sync()
                    before = Metrics.read(self.site.drone.http)
                    rates[target, clients].append(target.load("POST", clients, 1 if target is self.direct else seconds)[1])
                    if target is self.saved:
                        load = "one client" if clients == 1 else f"{clients} clients"
                        self.growths[load] += Metrics.read(self.site.drone.http) - before
        rate = {run: median(values) for run, values in rates.items()}

        def cells(target: Target) -> list[str]:
            return [f"{rate[target, clients]:,.0f}" for clients in (1, CLIENTS)]

        limit = min(10 * rate[self.saved, 1], rate[self.unsaved, CLIENTS] / 2)
        bar = f"10 × one client, or half the rate without saves if that is less: {limit:,.0f}"
        print_head("writes per second", ["one client", f"{CLIENTS} clients"])
        print_row("without the proxy or saves: the limit of wrk and the backend", cells(self.direct))
        print_row("without saves", cells(self.unsaved))
        print_row("under `response`", cells(self.saved), bar, [True, rate[self.saved, CLIENTS] >= limit])

    def print_stops(self) -> None:
        print_head("the stop of a process", ["stops", "mean, ms", "within 20 ms", "p95 at most, ms"])
        for load, growth in self.growths.items():
            mean_ms, shares = growth.mean_ms(STOPS), growth.shares(STOPS)
            p95_ms = min(bound for bound, share in shares.items() if share >= 0.95)
            cells = [f"{growth[f'{STOPS}_count']:.0f}", f"{mean_ms:.1f}", f"{shares[20] * 100:.1f} %", f"{p95_ms:g}"]
            print_row(load, cells, "p95 at most 20", [True, True, True, p95_ms <= 20])


# --- Keys without files.


def measure_plain(machine: Machine, database: Path, args: argparse.Namespace) -> None:
    """Only today's drone has a store, which the earlier one may not know how to use."""
    with machine.part("earlier") as earlier, machine.part("today") as today:
        sites = [Site(earlier, args.controllers, args.earlier, has_store=False), Site(today, args.controllers)]
        runs: list[tuple[Site, Target, Samples]] = [
            (site, site.through_proxy(site.serve("page", database, files=False)), defaultdict(list)) for site in sites
        ]
        os.sync()
        for turn in range(2 * args.repeat):
            for site, target, samples in reversed(runs) if turn % 2 else runs:
                before_s = cpu_s(site.proxy.pid)
                # The proxy treats a PUT as a write, but it costs the backend next to nothing.
                count, rate = target.load("PUT", CLIENTS, 1)
                samples["rate"].append(rate)
                samples["cpu"].append((cpu_s(site.proxy.pid) - before_s) / count * 1e6)
                for _ in range(STARTS_PER_TURN):
                    backend = Backend(site.api, "started", site.drone, files=False)
                    samples["start"].append(backend.wake_ms)
                    backend.end()
    old, new = ({name: median(values) for name, values in samples.items()} for _, _, samples in runs)
    bar = f"no slower, within {NOISE * 100:.0f} %"
    print_head("keys without `files`, median", [machine.run(args.earlier / "holdfast-drone", "--version").strip(), "today"])
    is_met = new["rate"] >= old["rate"] * (1 - NOISE)
    print_row(f"requests per second, {CLIENTS} clients", [f"{it['rate']:,.0f}" for it in (old, new)], bar, [True, is_met])
    print_row("the proxy's CPU for each, µs", [f"{it['cpu']:.1f}" for it in (old, new)])
    is_met = new["start"] <= old["start"] * (1 + NOISE)
    print_row("from a connect until ready, ms", [f"{it['start']:.1f}" for it in (old, new)], bar, [True, is_met])


# --- Idle keys.


@dataclass
class IdleCost:
    stops: float
    store_requests: float
    drone_percent: float
    guards_percent: float


def start_idle_keys(site: Site, count: int, files: bool) -> None:
    def start(number: int) -> None:
        api, first = Http(site.api.port), WRITE_SMALL_FILES if files else "true"
        with closing(api.connection):
            Backend(api, f"idle-{number}", site.drone, files=files, first=first, command=("sleep", "86400"), ready="none")

    with ThreadPoolExecutor(STARTS_AT_ONCE) as pool:
        list(pool.map(start, range(count)))


def backends_and_guards(drone: Drone) -> tuple[set[int], set[int]]:
    below = descendants(drone.process.pid)
    guards = {pid for pid, name in below.items() if name in SUPERVISORS}
    return below.keys() - guards, guards


def measure_idle_keys(site: Site, count: int, seconds: int, files: bool) -> IdleCost:
    drone = site.drone
    start_idle_keys(site, count, files)
    time.sleep(SETTLE_S if files else SETTLE_WITHOUT_FILES_S)
    if files:
        wait_until("the first save of every key", lambda: drone.counter("saves") >= count)
    backends, guards = backends_and_guards(drone)
    require(len(backends) == count <= len(guards), f"{count} keys have {len(backends)} processes and {len(guards)} of guards")
    before = Metrics.read(drone.http)
    began, drone_s, guards_s = time.monotonic(), cpu_s(drone.process.pid), cpu_s(*guards)
    time.sleep(seconds)
    elapsed_s, drone_s, guards_s = time.monotonic() - began, cpu_s(drone.process.pid) - drone_s, cpu_s(*guards) - guards_s
    growth = Metrics.read(drone.http) - before
    require(backends_and_guards(drone) == (backends, guards), "backends have ended during the measurement")
    # A histogram may be absent until its first sample.
    stops = growth[f"{STOPS}_count"] if files else 0
    return IdleCost(stops, growth[f"{FILES}store_requests_total"], drone_s / elapsed_s * 100, guards_s / elapsed_s * 100)


def measure_idle(machine: Machine, args: argparse.Namespace) -> None:
    """One kind after the other, since a drone reads all of /proc and would pay for the other's processes."""
    costs = []
    for files, name in ((False, "without"), (True, "with")):
        say(f"{args.keys} idle keys {name} files")
        with machine.part(f"idle-{name}") as part:
            costs.append(measure_idle_keys(Site(part, args.controllers), args.keys, args.idle_seconds, files))
    ours, totals = costs[1], [it.drone_percent + it.guards_percent for it in costs]
    print_head(f"{args.keys:,} idle keys for {args.idle_seconds} s", ["without `files`", "with `files`"])
    print_row("stops", [f"{it.stops:.0f}" for it in costs], "none", [True, ours.stops == 0])
    print_row("requests to the store", [f"{it.store_requests:.0f}" for it in costs], "none", [True, ours.store_requests == 0])
    print_row("the drone, % of a core", [f"{it.drone_percent:.2f}" for it in costs])
    print_row("its guards", [f"{it.guards_percent:.2f}" for it in costs])
    print_row("both", [f"{it:.2f}" for it in totals], "under 5", [True, totals[1] < 5])


# --- The whole run.


def measure(machine: Machine, args: argparse.Namespace) -> None:
    store, database = Minio(machine), machine.directory / "rows"
    make_database(database, DATABASE_BYTES)
    print_setup(machine, args.controllers, args.repeat)
    if {"latency", "rates"} & set(args.parts):
        say("writes")
        with machine.part("writes") as part:
            writes = Writes(Site(part, args.controllers), store, database)
            if "latency" in args.parts:
                writes.measure_latency(4 * args.repeat)
            if "rates" in args.parts:
                writes.measure_rates(args.seconds, args.repeat)
            writes.print_stops()
    if "plain" in args.parts and args.earlier:
        say("keys without files")
        measure_plain(machine, database, args)
    elif "plain" in args.parts:
        print("\nKeys without `files` were not compared with an earlier build: give --earlier DIR.")
    if "idle" in args.parts:
        measure_idle(machine, args)
    say("done")


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="what to measure; plain: keys without files")
    parser.add_argument("--earlier", type=lambda text: Path(text).resolve(), metavar="DIR", help="programs to compare `plain` with")
    parser.add_argument("--repeat", type=positive, default=3, help="runs of each rate, and hundreds of single writes")
    parser.add_argument("--seconds", type=positive, default=2, help="for each run of `rates`")
    parser.add_argument("--keys", type=positive, default=1_000, help="idle keys")
    parser.add_argument("--idle-seconds", type=positive, default=30, help="how long they are watched after they have settled")
    parser.add_argument("--controllers", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 2 GB during the run")
    args = parser.parse_args()
    for directory in filter(None, (PROGRAMS, args.earlier)):
        for program in ("holdfast-controller", "holdfast-drone", "holdfast-proxy"):
            require((directory / program).exists(), f"{directory / program} is missing. `make build` builds the programs.")
    require(shutil.which("wrk"), "wrk is missing. `make prerequisites-bench` installs it.")
    install_tools()
    args.dir.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        tempfile.TemporaryDirectory(prefix="saves-", dir=args.dir.resolve()) as directory,
        killing_leftovers(),
        ExitStack() as stack,
    ):
        machine = Machine(stack, Path(directory))
        try:
            measure(machine, args)
        except Exception:
            machine.show_logs()
            raise


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"bench-saves: {failure}")
