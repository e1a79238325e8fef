#!/usr/bin/env python3
"""What the saves of a running backend cost, compared with a plain PUT and Litestream on one MinIO. `make bench-saves` runs it.

docs/reference/performance.md has the method. PROGRAMS=DIR measures another build than target/release. A missed bar does not fail
the run, but a failed request does, and so does a write that was acknowledged without a save.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from files import (
    MB,
    PROGRAMS,
    ROOT,
    Failure,
    Machine,
    Minio,
    install_tools,
    make_database,
    print_setup,
    require,
    say,
)
from process_tree import killing_leftovers
from saves_idle import measure_idle
from saves_plain import measure_plain
from saves_site import Site, positive
from saves_writes import Writes

PARTS = ("latency", "rates", "plain", "idle")
DATABASE_BYTES = 10 * MB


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
