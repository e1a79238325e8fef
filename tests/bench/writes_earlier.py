"""What saves must not slow down, compared with earlier builds: wakes, locks, connects and starts."""

import argparse
import itertools
import os
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from harness import PROGRAMS, WAIT_S_MAX, Backend, Cluster, Machine, require, say, wait_until
from saves_site import CLIENTS, NOISE, Metrics
from writes_load import Load, post
from writes_site import build_appender, print_figure, print_ratio, take_turns

WAKES_PER_REPEAT = 7
CONNECTS_AT_ONCE = 8
READY = 'holdfast_drone_backends{status="ready"}'


class Build:
    """Three controllers and a drone of one build. Its store is a directory, which 0.4 supports too."""

    def __init__(self, machine: Machine, programs: Path, appender: str) -> None:
        cluster = Cluster(machine, 3, programs)
        store = machine.directory / "store"
        store.mkdir()
        machine.variables = machine.variables | {"HOLDFAST_FILES_STORE": f"file://{store}"}
        self.api, self.drone, self.command = cluster.api, cluster.add_drone("dr-a", None), [appender]
        self.host = f"127.0.0.1:{self.api.port}"
        wait_until("the store's owner", self.owns_store)

    def owns_store(self) -> bool:
        return any(it.get("epoch") for it in self.api.get("/ctrl/files/stores")["stores"])

    def wake_ms(self, first: str = "") -> float:
        backend = Backend(self.api, "sleeper", self.drone, files=True, first=first, command=self.command)
        # A backend that changes nothing makes no save, so `Backend.end` would wait in vain.
        self.api.post(f"/ctrl/b/{backend.connected['backend_id']}/soft-terminate", {})
        wait_until("the end", lambda: self.api.get("/ctrl/key/files?name=sleeper")["state"] == "saved")
        wait_until("the drone to sync its copy", self.drone.is_at_rest)
        return backend.wake_ms

    def locks(self) -> Load:
        bodies = ({"name": f"lock-{number}", "holder": "bench"} for number in itertools.count())
        return Load(self.api.port, [(post(self.host, "/ctrl/key/acquire", it) for it in bodies)] * CLIENTS)

    def connects(self) -> Load:
        body = Backend(self.api, "held", self.drone, files=False, command=self.command).request
        return Load(self.api.port, [itertools.repeat(post(self.host, "/ctrl/connect", body))] * CLIENTS)

    def start_seconds(self, count: int) -> float:
        config = {"executable": {"command": self.command}}
        bodies = ({"key": {"name": f"key-{number}"}, "spawn_config": config} for number in range(count))
        requests = (post(self.host, "/ctrl/connect", body) for body in bodies)
        os.sync()
        began = time.monotonic()
        sent = len(Load(self.api.port, [requests] * CONNECTS_AT_ONCE).run(WAIT_S_MAX))
        require(sent == count, f"only {sent} connects were served")
        wait_until("the backends", lambda: Metrics.read(self.drone.http).series.get(READY) == count)
        return time.monotonic() - began


def print_builds(what: str, values: Sequence[float], args: argparse.Namespace, **bar: float) -> None:
    ours, *others = values
    if not others:
        print_figure(what, ours)
    for programs, theirs in zip(args.earlier, others, strict=True):
        print_ratio(f"{what}; {programs.name}", ours, theirs, **bar)


def measure_keys(machine: Machine, args: argparse.Namespace) -> None:
    appender = build_appender(machine)
    builds = [
        Build(machine.stack.enter_context(machine.part(str(number))), programs, appender)
        for number, programs in enumerate([PROGRAMS, *args.earlier])
    ]
    for build in builds:
        build.wake_ms(first="head -c 1M /dev/urandom >db")
    turns = [[build.wake_ms() for build in builds] for _ in range(WAKES_PER_REPEAT * args.repeat)]
    require(not any(build.drone.counter("downloads") for build in builds), "a wake was not at home")
    print_builds("a wake at home, ms", list(map(median, zip(*turns, strict=True))), args, at_most=1 + NOISE)
    for what, load_of in (("connects to a held key", Build.connects), ("locks", Build.locks)):
        loads = [load_of(build) for build in builds]
        take_turns(loads, 3 * args.repeat, args.seconds / 4)
        print_builds(f"{what} per second", [load.rate() for load in loads], args, at_least=1 - NOISE)


def measure_starts(machine: Machine, args: argparse.Namespace) -> None:
    appender = build_appender(machine)
    builds = list(enumerate([PROGRAMS, *args.earlier]))
    seconds: list[list[float]] = [[] for _ in builds]
    for turn in range(args.repeat):
        for number, programs in reversed(builds) if turn % 2 else builds:
            with machine.part(f"{turn}-{number}") as part:
                seconds[number].append(Build(part, programs, appender).start_seconds(args.starts))
            say(f"{programs}: {seconds[number][-1]:.1f} s")
    print_builds(f"{args.starts:,} starts at once, s", list(map(median, seconds)), args, at_most=1 + NOISE)
