#!/usr/bin/env python3
"""What a saved write costs with the built-in store. `make bench NAME=writes` runs it.

docs/reference/benchmarks/writes.md has the method. PROGRAMS=DIR measures another build than target/release.
A missed bar does not fail the run, but wrong data or a failed request does.

parts:
  etcd       appends of one client and of 32 keys, compared with puts to etcd
  installed  the same with TLS and tokens, from a follower's machine
  sqlite     one row, compared with Litestream
  databases  one row in MariaDB and PostgreSQL beside a large table, and the reads while they are idle
  keys       a wake at home, locks and connects, compared with --earlier
  starts     many starts at once, compared with --earlier
  history    the files that 20 writes a second leave in each copy
  steps      a write's messages, syncs, system calls, thread switches and CPU
"""

import argparse
import os
from functools import partial
from pathlib import Path

from harness import ROOT, require, run_main
from parts import Parts, run_parts
from saves_site import positive
from writes_databases import measure_databases
from writes_earlier import measure_keys, measure_starts
from writes_history import measure_history
from writes_peers import measure_etcd, measure_sqlite
from writes_steps import measure_steps

PARTS: Parts = {
    "etcd": measure_etcd,
    "installed": partial(measure_etcd, as_installed=True),
    "sqlite": measure_sqlite,
    "databases": measure_databases,
    "keys": measure_keys,
    "starts": measure_starts,
    "history": measure_history,
    "steps": measure_steps,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--parts", nargs="+", choices=list(PARTS), default=list(PARTS), metavar="PART")
    add("--earlier", type=Path, nargs="+", default=[], metavar="DIR", help="programs, built as PROGRAMS are")
    add("--etcd", type=Path, default=ROOT / "target/etcd-3.5/etcd", metavar="PROGRAM", help="the etcd to compare with")
    add("--repeat", type=positive, default=3, help="turns of each system")
    add("--seconds", type=positive, default=2, help="the length of a turn of many keys")
    add("--table-mb", type=positive, default=1_000, help="the size of the table of `databases`")
    add("--starts", type=positive, default=1_000, help="backends of `starts`")
    add("--history-seconds", type=positive, default=600, help="for how long `history` writes")
    add("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 6 GB during the run")
    args = parser.parse_args()
    args.earlier = [programs.resolve() for programs in args.earlier]
    # `steps` prints tables of its own, so it comes last.
    args.parts.sort(key=list(PARTS).index)
    require(os.geteuid() == 0, "it needs root")
    run_parts(PARTS, args)


if __name__ == "__main__":
    run_main("bench-writes", main)
