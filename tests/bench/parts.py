"""Runs the selected parts of a benchmark, each in a directory of its own, and goes on after a failure."""

import argparse
import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from built_in_site import CONTROLLERS
from harness import PROGRAMS, Failure, Machine, install_tools, print_setup, require, say
from process_tree import killing_leftovers

Parts = dict[str, Callable[[Machine, argparse.Namespace], None]]


def measure(machine: Machine, parts: Parts, args: argparse.Namespace) -> None:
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
    for name in ("holdfast", "holdfast-controller", "holdfast-drone", "holdfast-proxy"):
        program = PROGRAMS / name
        require(program.exists(), f"{program} is missing. `make build` builds the programs.")
    install_tools()
    args.dir.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        tempfile.TemporaryDirectory(prefix="bench-", dir=args.dir.resolve()) as directory,
        killing_leftovers(),
        ExitStack() as stack,
    ):
        machine = Machine(stack, Path(directory))
        # Backends that run as another user must reach their directories.
        machine.directory.chmod(0o711)
        print_setup(machine, CONTROLLERS, args.repeat)
        measure(machine, parts, args)
