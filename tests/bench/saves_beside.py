"""A small write costs the same whatever else the directory holds, up to the limits of a key."""

import argparse
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median, quantiles

from harness import MB, Failure, Machine, memory_mib, print_head, print_row, say
from saves_site import WRITES_PER_TURN, App, Site, WriteCost, scaled, times_ms

FILES_BESIDE = 100_000
MAPPED_BYTES = 4_000 * MB
#: With their directories, these are just under the limit of 200,000 entries.
FILES_AT_LIMIT = 198_000
BYTES_AT_LIMIT = (16 << 30) - MB
#: Between two writes while a directory is being filled.
PAUSE_S = 0.1


def count_watches(pid: int) -> int:
    count = 0
    for descriptor in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            count += descriptor.read_text().count("inotify wd:")
    return count


def measure_beside(machine: Machine, args: argparse.Namespace) -> None:
    site = Site(machine, args.controllers)
    pid = site.drone.process.pid
    count = scaled(FILES_BESIDE, args)
    size = scaled(MAPPED_BYTES, args)
    empty = App(site, "empty")
    empty.settle()

    say(f"making and saving {count:,} files")
    before_mib = memory_mib(pid, "VmRSS")
    many = App(site, "many")
    many.make("files", count)
    many.settle()
    growth_mib = memory_mib(pid, "VmRSS") - before_mib
    peak_mib = memory_mib(pid, "VmHWM") - before_mib
    watches = count_watches(pid)
    print_head(f"the drone, with a running key of {count:,} files", ["more than before"])
    print_row("inotify watches", [f"{watches:,}"], "one for each file", [watches >= count])
    print_row("resident memory, MiB", [f"{growth_mib:.1f}"], "under 50", [growth_mib < 50])
    print_row("its peak, during the first save", [f"{peak_mib:.1f}"])

    say(f"making and saving a mapped file of {size // MB:,} MB")
    mapped = App(site, "mapped")
    mapped.make("mapped", size)
    mapped.settle()
    apps = (empty, many, mapped)
    costs = [WriteCost() for _ in apps]
    os.sync()
    for _ in range(2 * args.repeat):
        for app, cost in zip(apps, costs, strict=True):
            cost.add_turn(site, app.target, WRITES_PER_TURN)

    medians = [median(cost.times_ms) for cost in costs]
    ratios = [it / medians[0] for it in medians]
    kilobytes = [max(cost.uploaded_bytes) / 1_000 for cost in costs]
    stops_ms = [cost.stop_p95_ms() for cost in costs]
    columns = ["nothing", f"{count:,} files", f"{size // MB:,} MB, mapped read-only"]
    print_head(f"{len(costs[0].times_ms)} writes of one byte, beside", columns)
    print_row("median, ms", [f"{it:.1f}" for it in medians])
    print_row("p95, ms", [f"{quantiles(cost.times_ms, n=20)[-1]:.1f}" for cost in costs])
    print_row("median, × the empty directory's", [f"{it:.2f}" for it in ratios], "at most 2", [it <= 2 for it in ratios])
    print_row("uploaded for each, kB", [f"{it:.1f}" for it in kilobytes], "under 32", [it < 32 for it in kilobytes])
    print_row("the stop's mean, ms", [f"{cost.stop_mean_ms():.1f}" for cost in costs])
    print_row("the stop's p95 at most, ms", [f"{it:g}" for it in stops_ms], "under 20", [it <= 20 for it in stops_ms])
    say("verifying their saves")
    for app in apps:
        site.verify_head(app.backend)


def measure_limit(machine: Machine, args: argparse.Namespace, what: str, amount: int) -> None:
    """One client keeps writing while the backend fills its directory."""
    site = Site(machine, args.controllers)
    app = App(site, "full")
    app.settle()
    acknowledged_ms: list[float] = []
    failures = 0
    began = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        filling = pool.submit(app.make, what, amount)
        is_last = False
        while not is_last:
            is_last = filling.done()
            try:
                acknowledged_ms += times_ms(partial(app.target.request, "POST"), 1)
            except Failure as failure:
                say(str(failure))
                failures += 1
            time.sleep(PAUSE_S)
        filling.result()
    filled_s = time.monotonic() - began
    app.settle()
    os.sync()
    cost = WriteCost()
    cost.add_turn(site, app.target, WRITES_PER_TURN)

    head = site.head(app.backend)
    print_head(f"a running key with {head['files']:,} entries and {head['bytes'] / (1 << 30):.2f} GiB", ["measured"])
    print_row("filled and saved in, s", [f"{filled_s:.1f}"])
    print_row("writes that failed meanwhile", [f"{failures} of {failures + len(acknowledged_ms)}"], "none", [failures == 0])
    print_row("the slowest of the others, ms", [f"{max(acknowledged_ms, default=0):,.0f}"])
    print_row("a write afterwards: median, ms", [f"{median(cost.times_ms):.1f}"])
    print_row("uploaded for each, kB", [f"{cost.uploaded_bytes[0] / 1_000:.1f}"])
    print_row("the stop's p95 at most, ms", [f"{cost.stop_p95_ms():g}"])
    print_row("the drone's peak memory, MiB", [f"{memory_mib(site.drone.process.pid, 'VmHWM'):.1f}"])
    site.verify_head(app.backend)


def measure_most_entries(machine: Machine, args: argparse.Namespace) -> None:
    measure_limit(machine, args, "files", scaled(FILES_AT_LIMIT, args))


def measure_most_bytes(machine: Machine, args: argparse.Namespace) -> None:
    measure_limit(machine, args, "data", scaled(BYTES_AT_LIMIT, args))
