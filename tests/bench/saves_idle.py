"""What running keys cost while their files do not change."""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass

from harness import Backend, Drone, Http, Machine, print_head, print_row, require, wait_until
from process_tree import SUPERVISORS, cpu_s, descendants
from saves_site import FILES, STOPS, Metrics, Site

#: Two periods of `every_seconds`, since a file that was read just after its last change is read once more.
SETTLE_S = 22
#: A drone measures a new backend twice, 5 s apart.
SETTLE_WITHOUT_FILES_S = 12
STARTS_AT_ONCE = 8
WRITE_SMALL_FILES = 'for name in a b c d e; do printf "%4000s" "$name" >"$name"; done'


@dataclass
class IdleCost:
    stops: float
    store_requests: float
    drone_percent: float
    guards_percent: float


def start_idle_keys(site: Site, count: int, files: bool) -> None:
    def start(number: int) -> None:
        api, first = Http(site.api.port), WRITE_SMALL_FILES if files else "true"
        with closing(api.connection):
            Backend(api, f"idle-{number}", site.drone, files=files, first=first, command=("sleep", "86400"), ready="none")

    with ThreadPoolExecutor(STARTS_AT_ONCE) as pool:
        list(pool.map(start, range(count)))


def backends_and_guards(drone: Drone) -> tuple[set[int], set[int]]:
    below = descendants(drone.process.pid)
    guards = {pid for pid, name in below.items() if name in SUPERVISORS}
    return below.keys() - guards, guards


def measure_idle_keys(site: Site, count: int, seconds: int, files: bool) -> IdleCost:
    drone = site.drone
    start_idle_keys(site, count, files)
    time.sleep(SETTLE_S if files else SETTLE_WITHOUT_FILES_S)
    if files:
        wait_until("the first save of every key", lambda: drone.counter("saves") >= count)
    backends, guards = backends_and_guards(drone)
    require(len(backends) == count <= len(guards), f"{count} keys have {len(backends)} processes and {len(guards)} of guards")
    before = Metrics.read(drone.http)
    began, drone_s, guards_s = time.monotonic(), cpu_s(drone.process.pid), cpu_s(*guards)
    time.sleep(seconds)
    elapsed_s, drone_s, guards_s = time.monotonic() - began, cpu_s(drone.process.pid) - drone_s, cpu_s(*guards) - guards_s
    growth = Metrics.read(drone.http) - before
    require(backends_and_guards(drone) == (backends, guards), "backends have ended during the measurement")
    # A histogram may be absent until its first sample.
    stops = growth[f"{STOPS}_count"] if files else 0
    return IdleCost(stops, growth[f"{FILES}store_requests_total"], drone_s / elapsed_s * 100, guards_s / elapsed_s * 100)


def measure_idle(machine: Machine, args: argparse.Namespace, *, files: bool) -> None:
    """The two kinds are separate parts, since a drone reads all of /proc and would pay for the other's processes."""
    cost = measure_idle_keys(Site(machine, args.controllers), args.keys, args.idle_seconds, files)
    total = cost.drone_percent + cost.guards_percent
    print_head(f"{args.keys:,} idle keys for {args.idle_seconds} s", ["with `files`" if files else "without `files`"])
    print_row("stops", [f"{cost.stops:.0f}"], "none", [cost.stops == 0])
    print_row("requests to the store", [f"{cost.store_requests:.0f}"], "none", [cost.store_requests == 0])
    print_row("the drone, % of a core", [f"{cost.drone_percent:.2f}"])
    print_row("its guards", [f"{cost.guards_percent:.2f}"])
    print_row("both", [f"{total:.2f}"], "under 5", [total < 5])
