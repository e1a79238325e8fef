"""One row in a small SQLite database: its latency compared with Litestream's, and the rate of many writers."""

import argparse
import json
import os
import secrets
from collections import defaultdict
from functools import partial
from pathlib import Path
from statistics import median, quantiles

from files import Litestream
from harness import MB, TOOLS, Machine, Minio, Samples, make_database, print_head, print_row, require, wait_until
from saves_site import CLIENTS, FILES, SERVER, STOPS, WRITES_PER_TURN, Metrics, Site, Target, WriteCost, require_wrk, times_ms

DATABASE_BYTES = 10 * MB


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
        self.backend = site.serve("saved", database, files=True)
        self.saved = site.through_proxy(self.backend)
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
        # These writes are not timed, since the metrics are read between them.
        single = WriteCost()
        for _ in range(4 * WRITES_PER_TURN):
            single.add_turn(self.site, self.saved, 1)
        self.site.verify_head(self.backend)

        def row(what: str, name: str, bar: str = "", is_met: bool | None = None) -> None:
            cells = [f"{median(samples[name]):.1f}", f"{quantiles(samples[name], n=20)[-1]:.1f}"]
            print_row(what, cells, bar, None if is_met is None else [is_met, True])

        ours, limit = median(samples["saved"]), median(samples["put"]) + 15
        print_head(f"one client, {len(samples['saved'])} writes, ms", ["median", "p95"])
        row("a write without saves", "unsaved")
        row(f"a plain PUT of a save's {median(samples['bytes']) / 1_000:.0f} kB", "put")
        row("a write under `response`", "saved", f"at most the PUT plus 15: {limit:.1f}", ours <= limit)
        row("a write and Litestream's `sync -wait`", "litestream")
        ratio = ours / median(samples["litestream"])
        print_row("ours, × Litestream's", [f"{ratio:.2f}", ""], "at most 1.15", [ratio <= 1.15, True])
        kilobytes = [it / 1_000 for it in single.uploaded_bytes]
        cells = [f"{median(kilobytes):.1f}", f"{quantiles(kilobytes, n=20)[-1]:.1f}"]
        print_row("uploaded for a write, kB", cells, "median under 16", [median(kilobytes) < 16, True])
        print_row(f"the mean of {WRITES_PER_TURN} writes in a row, kB", [f"{median(samples['bytes']) / 1_000:.1f}", ""])
        stop_ms = growth[f"{STOPS}_sum"] / growth[f"{FILES}saves_total"] * 1_000
        print(
            f"\nOn average a save stops the backend for {stop_ms:.1f} ms and makes "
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
            if not growth[f"{STOPS}_count"]:
                print_row(load, ["0", "", "", ""])
                continue
            mean_ms, shares = growth.mean_ms(STOPS), growth.shares(STOPS)
            p95_ms = growth.p95_ms(STOPS)
            cells = [f"{growth[f'{STOPS}_count']:.0f}", f"{mean_ms:.1f}", f"{shares[20] * 100:.1f} %", f"{p95_ms:g}"]
            print_row(load, cells, "p95 at most 20", [True, True, True, p95_ms <= 20])


def start_writes(machine: Machine, store: Minio, args: argparse.Namespace) -> Writes:
    database = machine.directory / "rows"
    make_database(database, DATABASE_BYTES)
    return Writes(Site(machine, args.controllers), store, database)


def measure_latency(store: Minio, machine: Machine, args: argparse.Namespace) -> None:
    writes = start_writes(machine, store, args)
    writes.measure_latency(4 * args.repeat)
    writes.print_stops()


def measure_rates(store: Minio, machine: Machine, args: argparse.Namespace) -> None:
    require_wrk()
    writes = start_writes(machine, store, args)
    writes.measure_rates(args.seconds, args.repeat)
    writes.print_stops()
