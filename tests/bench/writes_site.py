"""For writes.py: keys that append to a file, turns, and the rows of the table."""

import itertools
import os
import time
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

from built_in_site import BUILT_IN, BuiltInCluster, copy_of
from harness import CLUSTER, Backend, Http, Machine, print_head, print_row, wait_until
from writes_load import Load, post

KEYS = 32
APPENDED_BYTES = 200
#: After each turn, so that the next system does not pay for a third replica that catches up.
PAUSE_S = 0.1


def build_appender(machine: Machine) -> str:
    program = machine.directory / "appender"
    machine.run("cc", "-O2", "-static", "-o", program, Path(__file__).with_name("writes_appender.c"))
    return str(program)


def writes_to(backend: Backend) -> Iterator[bytes]:
    return itertools.repeat(post(CLUSTER, f"/{backend.connected['token']}/"))


class Appenders:
    """A cluster with the built-in store, whose keys run writes_appender.c."""

    def __init__(self, machine: Machine, keys: int) -> None:
        self.cluster = cluster = BuiltInCluster(machine)
        self.drone = cluster.add_drone_on("dr-a", BUILT_IN)
        self.proxy_port = cluster.start_proxy()
        command = [build_appender(machine)]
        self.backends = [
            Backend(cluster.api, f"key-{number}", self.drone, files=True, command=command)
            for number in range(keys)
        ]
        proxy = Http(self.proxy_port)
        path = f"/{self.backends[0].connected['token']}/"
        wait_until("the proxy", lambda: proxy.open("GET", path, headers={"host": CLUSTER}).read() == b"")
        cluster.wait_complete()

    def load(self, keys: int) -> Load:
        return Load(self.proxy_port, [writes_to(backend) for backend in self.backends[:keys]])

    def verify(self) -> None:
        for backend in {self.backends[0], self.backends[-1]}:
            self.cluster.verify(backend.key, copy_of(backend))


def take_turns(loads: Sequence[Load], turns: int, seconds: float) -> None:
    """Each load first has a shorter turn that does not count."""
    for load in loads:
        load.run(seconds / 2)
    for _ in range(turns):
        for load in loads:
            os.sync()
            time.sleep(PAUSE_S)
            load.add_turn(seconds)


@cache
def print_head_once() -> None:
    print_head("figure", ["Holdfast", "compared with", "×"])


def rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def print_ratio(
    what: str, ours: float, theirs: float, *, at_most: float | None = None, at_least: float | None = None
) -> None:
    print_head_once()
    ratio = ours / theirs
    cells = [rounded(ours), rounded(theirs), f"{ratio:.2f}"]
    if at_most is not None:
        print_row(what, cells, f"at most {at_most:g} ×", [True, True, ratio <= at_most])
    elif at_least is not None:
        print_row(what, cells, f"at least {at_least:g} ×", [True, True, ratio >= at_least])
    else:
        print_row(what, cells)
