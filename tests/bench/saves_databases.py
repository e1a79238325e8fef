"""What one row costs in SQLite databases of several sizes, in both journal modes."""

import argparse
import os
import shlex
import sys
import time
from statistics import mean, median

from harness import MB, Backend, Failure, Machine, make_database, print_head, print_row, require
from saves_site import SERVER, Site, WriteCost, scaled, settle

SIZES_BYTES = (10 * MB, 100 * MB, 1_000 * MB)
#: A measurement ends after the most writes, or after its time if it has the fewest.
WRITES_MIN = 3
WRITES_MAX = 50
MEASURE_S = 5
USE_ROLLBACK_JOURNAL = "import sqlite3; db = sqlite3.connect('db'); db.execute('PRAGMA journal_mode = DELETE'); db.close()"


def measure_rows(site: Site, backend: Backend) -> WriteCost:
    target = site.through_proxy(backend)
    settle(target)
    os.sync()
    cost = WriteCost()
    until = time.monotonic() + MEASURE_S
    while len(cost.times_ms) < (WRITES_MAX if time.monotonic() < until else WRITES_MIN):
        cost.add_turn(site, target, 1)
    site.verify_head(backend)
    return cost


def measure_databases(machine: Machine, args: argparse.Namespace) -> None:
    site = Site(machine, args.controllers)
    source = machine.directory / "source"
    failures = []
    print_head("one row in SQLite", ["writes", "median, ms", "median, kB uploaded", "mean, kB", "the stop's mean, ms"])
    for size in (scaled(it, args) for it in SIZES_BYTES):
        make_database(source, size)
        # The second backend goes on from the first one's files, which spares a second upload of the database.
        modes = {"WAL": ["cp", str(source), "db"], "rollback journal": [sys.executable, "-I", "-c", USE_ROLLBACK_JOURNAL]}
        for mode, first in modes.items():
            what = f"{size / MB:,g} MB, {mode}"
            backend = Backend(site.api, f"db-{size}", site.drone, files=True, first=shlex.join(first), command=(*SERVER, "db"))
            source.unlink(missing_ok=True)
            try:
                cost = measure_rows(site, backend)
            except Failure as failure:
                failures.append(f"{what}: {failure}")
                print_row(what, ["failed", "", "", "", ""], "no write fails", [False, True, True, True, True])
            else:
                kilobytes = [it / 1_000 for it in cost.uploaded_bytes]
                figures = (median(cost.times_ms), median(kilobytes), mean(kilobytes), cost.stop_mean_ms())
                print_row(what, [str(len(kilobytes)), *(f"{it:,.1f}" for it in figures)], "no write fails", [True] * 5)
            backend.end()
    require(not failures, "\n".join(failures))
