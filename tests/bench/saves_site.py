"""What the parts of saves.py share: a cluster with a proxy, its metrics, and clients."""

import argparse
import re
import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from files import (
    CLUSTER,
    PROGRAMS,
    Backend,
    Cluster,
    Failure,
    Http,
    Machine,
    require,
    wait_until,
)

SERVER = (sys.executable, "-I", str(Path(__file__).resolve().with_name("saves_backend.py")))
CLIENTS = 64
#: One system makes so many writes in a row, so that each save follows the last at once, before the next system has its turn.
WRITES_PER_TURN = 25
#: Two builds that differ by less than this share count as equally fast.
NOISE = 0.05

FILES = "holdfast_drone_files_"
STOPS = f"{FILES}stop_seconds"


@dataclass
class Metrics:
    """The series of a program's /metrics, or by how much they have grown."""

    series: dict[str, float]

    @staticmethod
    def read(http: Http) -> "Metrics":
        found = re.findall(r"^(holdfast_\S+) (\S+)$", http.open("GET", "/metrics").read().decode(), re.M)
        return Metrics({name: float(value) for name, value in found})

    def __sub__(self, earlier: "Metrics") -> "Metrics":
        return Metrics({name: value - earlier.series.get(name, 0) for name, value in self.series.items()})

    def __add__(self, other: "Metrics") -> "Metrics":
        return Metrics(self.series | {name: value + self.series.get(name, 0) for name, value in other.series.items()})

    def __getitem__(self, name: str) -> float:
        """The sum over all labels."""
        values = [value for series, value in self.series.items() if series.split("{")[0] == name]
        require(values, f"there is no metric {name}")
        return sum(values)

    def mean_ms(self, histogram: str) -> float:
        require(self[f"{histogram}_count"], f"{histogram} has counted nothing")
        return self[f"{histogram}_sum"] / self[f"{histogram}_count"] * 1_000

    def shares(self, histogram: str) -> dict[float, float]:
        """For each bucket, its upper bound in ms and the share of the samples up to there."""
        buckets = {name: count for name, count in self.series.items() if name.startswith(f"{histogram}_bucket")}
        return {float(name.split('le="')[1].split('"')[0]) * 1_000: it / self[f"{histogram}_count"] for name, it in buckets.items()}


class Target:
    """A backend's URL, at a proxy or at the backend itself."""

    def __init__(self, machine: Machine, port: int, path: str = "/") -> None:
        self.machine, self.http, self.path = machine, Http(port), path
        wait_until(f"a response on port {port}", partial(self.request, "GET"))

    def request(self, method: str) -> bool:
        return self.http.open(method, self.path, headers={"host": CLUSTER}).read() == b""

    def load(self, method: str, clients: int, seconds: int) -> tuple[int, float]:
        """Returns the number of responses, and their rate."""
        script = self.machine.directory / f"{method}.lua"
        script.write_text(f'wrk.method = "{method}"\n')
        url = f"http://127.0.0.1:{self.http.port}{self.path}"
        flags = f"--threads 1 --connections {clients} --duration {seconds}s --timeout 60s".split()
        text = self.machine.run("wrk", *flags, "--script", script, "--header", f"Host: {CLUSTER}", url)
        found = re.search(r" ([1-9]\d*) requests in.*Requests/sec:\s+(\S+)", text, re.S)
        if not found or "Non-2xx" in text or "Socket errors" in text:
            raise Failure(f"requests have failed:\n{text}")
        # The next measurement must not pay for the requests that wrk has abandoned.
        self.request(method)
        return int(found[1]), float(found[2])


class Site:
    """A new cluster with a drone and a proxy, so that no measurement pays for what an earlier one has left."""

    def __init__(self, machine: Machine, controllers: int, programs: Path = PROGRAMS, *, has_store: bool = True) -> None:
        self.machine, cluster = machine, Cluster(machine, controllers, programs)
        self.api, self.drone = cluster.api, cluster.add_drone("dr-a", machine.directory.name if has_store else None)
        self.proxy_port = machine.free_port()
        flags = f"--controller {cluster.urls} --cluster {CLUSTER} --listen 127.0.0.1:{self.proxy_port}".split()
        self.proxy = machine.start("proxy", programs / "holdfast-proxy", *flags)

    def serve(self, key: str, database: Path, *, files: bool) -> Backend:
        """Starts saves_backend.py on a copy of `database`."""
        copy = "db" if files else str(self.machine.directory / f"{key}.db")
        first = shlex.join(["cp", str(database), copy])
        return Backend(self.api, key, self.drone, files=files, first=first, command=(*SERVER, copy))

    def through_proxy(self, backend: Backend) -> Target:
        return Target(self.machine, self.proxy_port, f"/{backend.connected['token']}/")


def times_ms(action: Callable[[], object], count: int) -> list[float]:
    result = []
    for _ in range(count):
        began = time.perf_counter()
        action()
        result.append((time.perf_counter() - began) * 1_000)
    return result


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return int(text)
