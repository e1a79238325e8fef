"""Runs the selected parts of a benchmark, each in a directory of its own, and goes on after a failure."""

import argparse
import shutil
import time
import traceback
from collections.abc import Callable

from built_in_site import CONTROLLERS
from harness import PROGRAMS, Failure, Machine, install_tools, print_setup, require, require_programs, say, temporary_machine

Parts = dict[str, Callable[[Machine, argparse.Namespace], None]]


def measure_parts(machine: Machine, parts: Parts, args: argparse.Namespace) -> None:
    failed = []
    for name in dict.fromkeys(args.parts):
        say(f"part {name}")
        began = time.monotonic()
        try:
            with machine.part(name) as part:
                # A part's MinIO ends with it, and so must its variables.
                part.variables = dict(part.variables)
                parts[name](part, args)
        except Exception as error:
            if not isinstance(error, Failure):
                traceback.print_exc()
            print(f"\n**The part `{name}` failed:** {error}", flush=True)
            failed.append(name)
        shutil.rmtree(machine.directory / name, ignore_errors=True)
        say(f"part {name} took {time.monotonic() - began:.0f} s")
    require(not failed, f"these parts failed: {' '.join(failed)}")


def run_parts(parts: Parts, args: argparse.Namespace) -> None:
    require_programs(PROGRAMS, "holdfast", "holdfast-controller", "holdfast-drone", "holdfast-proxy")
    install_tools()
    with temporary_machine("bench-", args.dir) as machine:
        # Backends that run as another user must reach their directories.
        machine.directory.chmod(0o711)
        print_setup(machine, CONTROLLERS, args.repeat)
        measure_parts(machine, parts, args)
