"""Keys without `files` are as fast as with an earlier build."""

import argparse
import os
from collections import defaultdict
from statistics import median

from harness import MB, Backend, Machine, Samples, make_database, print_head, print_row, require
from process_tree import cpu_s
from saves_site import CLIENTS, NOISE, Site, Target, require_wrk

STARTS_PER_TURN = 10


def measure_plain(machine: Machine, args: argparse.Namespace) -> None:
    """Only today's drone has a store, which the earlier one may not know how to use."""
    require(args.earlier, "there is nothing to compare with: give --earlier DIR")
    require_wrk()
    database = machine.directory / "rows"
    make_database(database, MB)
    with machine.part("earlier") as earlier, machine.part("today") as today:
        sites = [Site(earlier, args.controllers, args.earlier, has_store=False), Site(today, args.controllers)]
        runs: list[tuple[Site, Target, Samples]] = [
            (site, site.through_proxy(site.serve("page", database, files=False)), defaultdict(list)) for site in sites
        ]
        os.sync()
        for turn in range(2 * args.repeat):
            for site, target, samples in reversed(runs) if turn % 2 else runs:
                before_s = cpu_s(site.proxy.pid)
                # The proxy treats a PUT as a write, but it costs the backend next to nothing.
                count, rate = target.load("PUT", CLIENTS, 1)
                samples["rate"].append(rate)
                samples["cpu"].append((cpu_s(site.proxy.pid) - before_s) / count * 1e6)
                for _ in range(STARTS_PER_TURN):
                    backend = Backend(site.api, "started", site.drone, files=False)
                    samples["start"].append(backend.wake_ms)
                    backend.end()
    old, new = ({name: median(values) for name, values in samples.items()} for _, _, samples in runs)
    bar = f"no slower, within {NOISE * 100:.0f} %"
    print_head("keys without `files`, median", [machine.run(args.earlier / "holdfast-drone", "--version").strip(), "today"])
    is_met = new["rate"] >= old["rate"] * (1 - NOISE)
    print_row(f"requests per second, {CLIENTS} clients", [f"{it['rate']:,.0f}" for it in (old, new)], bar, [True, is_met])
    print_row("the proxy's CPU for each, µs", [f"{it['cpu']:.1f}" for it in (old, new)])
    is_met = new["start"] <= old["start"] * (1 + NOISE)
    print_row("from a connect until ready, ms", [f"{it['start']:.1f}" for it in (old, new)], bar, [True, is_met])
