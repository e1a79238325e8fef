#!/usr/bin/env python3
"""What the built-in store costs on three controllers, compared with one MinIO. `make bench NAME=built-in` runs it.

README.md has the method. PROGRAMS=DIR measures another build than target/release. A missed bar does not fail the run. Wrong data or a
failed request fails its part, and the run once the other parts are done.

parts:
  latency  one client's SQLite write, compared with a local MinIO and with one 30 ms away
  rate     64 keys that write at once, compared with MinIO
  bulk     a large upload and the rebuilding of an emptied copy, on the log's disk
  many     the idle CPU with many keys, and a restart that has missed ten saves
  faults   one client's write while a controller is stopped, or its copy's file system is frozen; needs root
"""

import argparse
from pathlib import Path

from built_in_bulk import measure_bulk
from built_in_many import FEW_KEYS, measure_many
from built_in_writes import measure_faults, measure_latency, measure_rate
from harness import ROOT, require, run_main
from parts import Parts, run_parts
from saves_site import CLIENTS, positive

PARTS: Parts = {
    "latency": measure_latency,
    "rate": measure_rate,
    "bulk": measure_bulk,
    "many": measure_many,
    "faults": measure_faults,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=list(PARTS), default=list(PARTS), metavar="PART")
    parser.add_argument("--repeat", type=positive, default=3, help="runs of each rate, and half as many hundreds of single writes")
    parser.add_argument("--seconds", type=positive, default=3, help="for each run of `rate`")
    parser.add_argument("--writers", type=positive, default=CLIENTS, help="keys of `rate`")
    parser.add_argument("--bulk-mb", type=positive, default=5_000, help="the size of the upload of `bulk`")
    parser.add_argument("--keys", type=positive, default=100_000, help="keys of `many`")
    parser.add_argument("--idle-seconds", type=positive, default=15, help="how long an idle cluster is measured")
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep five times --bulk-mb during the run")
    args = parser.parse_args()
    require(args.keys > FEW_KEYS, f"--keys must be more than {FEW_KEYS}")
    run_parts(PARTS, args)


if __name__ == "__main__":
    run_main("bench-built-in", main)
