#!/usr/bin/env python3
"""What the saves of a running backend cost, on one MinIO. `make bench NAME=saves` runs it.

docs/reference/benchmarks/saves.md has the method. PROGRAMS=DIR measures another build than target/release. A missed bar does not
fail the run. Wrong data or a failed request fails its part, and the run once the other parts are done.

parts:
  beside      one write in an empty directory, beside 100,000 files and beside a mapped file of 4 GB; the drone's memory
  latency     one row in a SQLite database of 10 MB, compared with a plain PUT and Litestream
  always      reads, WebSocket echoes and a download under `always`, compared with `response`
  idle        1,000 running keys whose files do not change
  wakes       a wake elsewhere and the drone's memory, compared with --earlier
  databases   one row in databases of 10 MB, 100 MB and 1 GB, in both journal modes
  entries     a running key at the limit of 200,000 entries
  rates       writes per second of one client and of 64

parts that run only if --parts names them:
  bytes       a running key at the limit of 16 GiB, which needs 20 GB of disk
  idle-plain  1,000 idle keys without `files`
  plain       requests and starts of keys without `files`, compared with --earlier
"""

import argparse
from functools import partial
from pathlib import Path

from harness import (
    PROGRAMS,
    ROOT,
    Machine,
    Minio,
    install_tools,
    print_setup,
    require,
    require_programs,
    run_main,
    temporary_machine,
)
from parts import Parts, measure_parts
from saves_always import measure_always
from saves_beside import measure_beside, measure_most_bytes, measure_most_entries
from saves_databases import measure_databases
from saves_idle import measure_idle
from saves_plain import measure_plain
from saves_site import positive
from saves_wakes import measure_wakes
from saves_writes import measure_latency, measure_rates

DEFAULT_PARTS = ("beside", "latency", "always", "idle", "wakes", "databases", "entries", "rates")
OTHER_PARTS = ("bytes", "idle-plain", "plain")


def measure(machine: Machine, args: argparse.Namespace) -> None:
    store = Minio(machine)
    parts: Parts = {
        "beside": measure_beside,
        "latency": partial(measure_latency, store),
        "always": measure_always,
        "idle": partial(measure_idle, files=True),
        "wakes": measure_wakes,
        "databases": measure_databases,
        "entries": measure_most_entries,
        "rates": partial(measure_rates, store),
        "bytes": measure_most_bytes,
        "idle-plain": partial(measure_idle, files=False),
        "plain": measure_plain,
    }
    print_setup(machine, args.controllers, args.repeat)
    measure_parts(machine, parts, args)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=DEFAULT_PARTS + OTHER_PARTS, default=DEFAULT_PARTS, metavar="PART")
    parser.add_argument("--earlier", type=lambda text: Path(text).resolve(), metavar="DIR", help="the programs of an earlier build")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the sizes and numbers of files, for a quick trial")
    parser.add_argument("--repeat", type=positive, default=3, help="runs of each rate, and hundreds of single writes")
    parser.add_argument("--seconds", type=positive, default=2, help="for each run of `rates`")
    parser.add_argument("--keys", type=positive, default=1_000, help="idle keys")
    parser.add_argument("--idle-seconds", type=positive, default=20, help="how long they are watched after they have settled")
    parser.add_argument("--controllers", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 8 GB during the run")
    args = parser.parse_args()
    for directory in filter(None, (PROGRAMS, args.earlier)):
        require_programs(directory, "holdfast-controller", "holdfast-drone", "holdfast-proxy")
    require((PROGRAMS / "holdfast").exists(), f"{PROGRAMS / 'holdfast'} is missing. It exports the saves that are verified.")
    install_tools()
    with temporary_machine("saves-", args.dir) as machine:
        measure(machine, args)


if __name__ == "__main__":
    run_main("bench-saves", main)
