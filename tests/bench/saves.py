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
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from harness import PROGRAMS, ROOT, Failure, Machine, Minio, install_tools, print_setup, require, say
from process_tree import killing_leftovers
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
    parts: dict[str, Callable[[Machine, argparse.Namespace], None]] = {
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
    failed = []
    for name in dict.fromkeys(args.parts):
        say(f"part {name}")
        began = time.monotonic()
        try:
            with machine.part(name) as part:
                parts[name](part, args)
        except Exception as error:
            if not isinstance(error, Failure):
                traceback.print_exc()
            print(f"\n**The part `{name}` failed:** {error}", flush=True)
            failed.append(name)
        shutil.rmtree(machine.directory / name, ignore_errors=True)
        say(f"part {name} took {time.monotonic() - began:.0f} s")
    require(not failed, f"these parts failed: {' '.join(failed)}")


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
        for program in ("holdfast-controller", "holdfast-drone", "holdfast-proxy"):
            require((directory / program).exists(), f"{directory / program} is missing. `make build` builds the programs.")
    require((PROGRAMS / "holdfast").exists(), f"{PROGRAMS / 'holdfast'} is missing. It exports the saves that are verified.")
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
