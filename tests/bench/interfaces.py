#!/usr/bin/env python3
"""Holdfast through the interfaces that users call, in turns with etcd, ZooKeeper and nginx through theirs.

`make bench NAME=interfaces` runs it, and README.md has the method. It prints a Markdown table.
PROGRAMS=DIR measures other programs than target/release, and CLIENTS=DIR other clients than controller/client.
"""

import argparse
import os
import resource
import time
import traceback
from pathlib import Path

from harness import PROGRAMS, ROOT, positive, require, require_programs, run_main, say, temporary_machine
from interfaces_keys import measure_listings, measure_recovery, measure_watches
from interfaces_locks import measure_handover, measure_successor, measure_tasks, measure_tasks_with_tls, measure_waiter
from interfaces_proxy import measure_handshakes, measure_websockets
from interfaces_turns import TABLE_HEAD, Bench

ROWS = {
    "tasks": measure_tasks,
    "tasks-tls": measure_tasks_with_tls,
    "handover": measure_handover,
    "waiter": measure_waiter,
    "successor": measure_successor,
    "watches": measure_watches,
    "listings": measure_listings,
    "recovery": measure_recovery,
    "handshakes": measure_handshakes,
    "websockets": measure_websockets,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", default=list(ROWS), metavar="ROW", help=f"by default all: {' '.join(ROWS)}")
    parser.add_argument("--turns", type=positive, default=3, help="each figure is the median of so many")
    parser.add_argument("--seconds", type=float, default=0.3, help="of a turn that repeats an operation")
    parser.add_argument("--sizes", type=positive, help="measure only so many sizes of each row, from the smallest on")
    parser.add_argument("--etcd", type=Path, default=ROOT / "target/etcd-3.5/etcd", help="the program, with etcdctl beside it")
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="for the servers' data")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(ROWS):
        parser.error(f"there is no row {' '.join(unknown)}; the rows are {' '.join(ROWS)}")
    require_programs(PROGRAMS, "holdfast", "holdfast-controller", "holdfast-drone", "holdfast-proxy")
    require(args.etcd.exists(), f"{args.etcd} is missing. `make bench NAME=interfaces` downloads it, and --etcd names another.")
    # A controller gives one client's watches an eighth of its connections.
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    failed = []
    with temporary_machine("bench-", args.dir) as machine:
        version = machine.run(PROGRAMS / "holdfast", "--version").strip()
        print(f"{version}; cores: {os.cpu_count()}, turns: {args.turns}\n\n{TABLE_HEAD}", flush=True)
        for name in dict.fromkeys(args.rows):
            began = time.monotonic()
            try:
                with machine.part(name) as part:
                    ROWS[name](Bench(part, args.etcd.resolve(), args.turns, args.seconds, args.sizes))
            except Exception:
                traceback.print_exc()
                failed.append(name)
            say(f"{name} took {time.monotonic() - began:.0f} s")
    require(not failed, f"these rows failed: {' '.join(failed)}")


if __name__ == "__main__":
    run_main("bench-interfaces", main)
