#!/usr/bin/env python3
"""What a saved write costs with the built-in store. `make bench NAME=writes` runs it.

tests/bench/README.md has the method. PROGRAMS=DIR measures another build than target/release.
A missed bar does not fail the run, but wrong data or a failed request does.
"""

import argparse
import os
from pathlib import Path

from built_in_site import CONTROLLERS
from harness import PROGRAMS, ROOT, positive, print_setup, require, require_programs, run_main, temporary_machine
from writes_peers import measure_etcd


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--etcd", type=Path, default=ROOT / "target/etcd-3.5/etcd", metavar="PROGRAM", help="the etcd to compare with")
    add("--repeat", type=positive, default=3, help="turns of each system")
    add("--seconds", type=positive, default=2, help="the length of a turn of many keys")
    add("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep the data during the run")
    args = parser.parse_args()
    require(os.geteuid() == 0, "it needs root")
    require_programs(PROGRAMS, "holdfast", "holdfast-controller", "holdfast-drone", "holdfast-proxy")
    with temporary_machine("bench-", args.dir) as machine:
        print_setup(machine, CONTROLLERS, args.repeat)
        measure_etcd(machine, args)


if __name__ == "__main__":
    run_main("bench-writes", main)
