"""What the parts of saves.py share: a cluster with a proxy, its metrics, and clients."""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from harness import BUCKET, CLUSTER, PROGRAMS, Backend, Cluster, Failure, Http, Machine, require, wait_until

APP = (sys.executable, "-I", str(Path(__file__).resolve().with_name("saves_app.py")))
SERVER = (sys.executable, "-I", str(Path(__file__).resolve().with_name("saves_backend.py")))
CLIENTS = 64
#: One system makes so many writes in a row, so that each save follows the last at once, before the next system has its turn.
WRITES_PER_TURN = 25
#: Two builds that differ by less than this share count as equally fast.
NOISE = 0.05
#: A drone reads a file again that had changed just before it was read. After this time it trusts the file's times.
SETTLE_S = 0.3
#: Saves leave out SQLite's shared memory.
WAL_INDEX = "db-shm"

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

    def p95_ms(self, histogram: str) -> float:
        """The upper bound of the bucket that has the 95th percentile."""
        return min(bound for bound, share in self.shares(histogram).items() if share >= 0.95)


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
        self.proxy_port = cluster.start_proxy()
        self.proxy = cluster.proxy

    def serve(self, key: str, database: Path, *, files: bool) -> Backend:
        """Starts saves_backend.py on a copy of `database`."""
        copy = "db" if files else str(self.machine.directory / f"{key}.db")
        first = shlex.join(["cp", str(database), copy])
        return Backend(self.api, key, self.drone, files=files, first=first, command=(*SERVER, copy))

    def through_proxy(self, backend: Backend) -> Target:
        return Target(self.machine, self.proxy_port, f"/{backend.connected['token']}/")

    def head(self, backend: Backend) -> Any:
        return self.api.get(f"/ctrl/key/files?name={backend.key}")["head"]

    def verify_head(self, backend: Backend) -> None:
        """Compares the last save of a running backend with its directory. A final save would hide what the others have missed."""
        copy = copy_of(backend)
        store = f"s3://{BUCKET}/{self.machine.directory.name}"
        export = [str(PROGRAMS / "holdfast"), "files", "export", backend.key, "--save", self.head(backend)["id"], "--files-store", store]
        compare = ["tar", "--compare", "--verbose", "--file", "-", "--directory", str(copy)]
        with subprocess.Popen(export, env=self.machine.variables, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as exporter:
            compared = subprocess.run(compare, stdin=exporter.stdout, capture_output=True, text=True)
            said = exporter.communicate()[1].decode()
        lines = compared.stdout.splitlines()
        differences = [line for line in lines if ": " in line][:10]
        require(
            exporter.returncode == compared.returncode == 0,
            f"the save of {backend.key} differs from its directory: {differences} {said} {compared.stderr[:1_000]}",
        )
        saved = {os.path.normpath(line) for line in lines} - {"."}
        present = set(self.machine.run("find", copy, "-mindepth", "1", "-printf", "%P\\n").splitlines()) - {WAL_INDEX}
        require(saved == present, f"the save of {backend.key} lacks or has wrongly {sorted(saved ^ present)[:10]}")
        missed = Metrics.read(self.drone.http).series.get(f"{FILES}missed_changes_total")
        require(not missed, f"the drone has missed {missed} changes")


def copy_of(backend: Backend) -> Path:
    """The directory in which the backend runs."""
    for key in backend.drone.directory.glob("files/copies/*/key"):
        if f'"{backend.key}"' in key.read_text():
            return key.with_name("data")
    raise Failure(f"{backend.drone.name} has no copy of {backend.key}")


def settle(target: Target) -> None:
    """Writes until everything is saved, so that a further write pays only for itself. A large first save may outlast a request."""
    wait_until("an acknowledged write", partial(target.request, "POST"))
    for _ in range(2):
        time.sleep(SETTLE_S)
        target.request("POST")


class App:
    """A backend that runs saves_app.py."""

    def __init__(self, site: Site, key: str, files: object = True, first: str = "") -> None:
        self.backend = Backend(site.api, key, site.drone, files=files, first=first, command=APP)
        self.port = self.backend.port()
        self.target = site.through_proxy(self.backend)

    def make(self, what: str, amount: int) -> None:
        """Bypasses the proxy, so that nothing waits for a save."""
        http = Http(self.port)
        http.connection.timeout = None
        http.open("PUT", f"/{what}/{amount}").read()
        http.connection.close()

    def settle(self) -> None:
        # SQLite's first read after a write changes a mark in its shared memory.
        self.target.request("GET")
        settle(self.target)
        time.sleep(SETTLE_S)
        # This changes nothing, but its response waits until the drone has read the last write again.
        self.target.http.open("PUT", f"{self.target.path}files/0", headers={"host": CLUSTER}).read()


@dataclass
class WriteCost:
    """The writes of one client, each of which waits for its own save."""

    times_ms: list[float] = field(default_factory=list)
    #: For each turn, the mean of its writes.
    uploaded_bytes: list[float] = field(default_factory=list)
    growth: Metrics = field(default_factory=lambda: Metrics({}))

    def add_turn(self, site: Site, target: Target, count: int) -> None:
        before = Metrics.read(site.drone.http)
        self.times_ms += times_ms(partial(target.request, "POST"), count)
        growth = Metrics.read(site.drone.http) - before
        requests = growth[f"{FILES}store_requests_total"]
        require(requests >= count, f"{count} writes were acknowledged after only {requests:.0f} requests to the store")
        self.uploaded_bytes.append(growth[f"{FILES}uploaded_bytes_total"] / count)
        self.growth += growth

    def stop_mean_ms(self) -> float:
        return self.growth.mean_ms(STOPS) if self.growth[f"{STOPS}_count"] else 0

    def stop_p95_ms(self) -> float:
        return self.growth.p95_ms(STOPS) if self.growth[f"{STOPS}_count"] else 0


def times_ms(action: Callable[[], object], count: int) -> list[float]:
    result = []
    for _ in range(count):
        began = time.perf_counter()
        action()
        result.append((time.perf_counter() - began) * 1_000)
    return result


def require_wrk() -> None:
    require(shutil.which("wrk"), "wrk is missing. `make prerequisites-bench` installs it.")


def scaled(amount: int, args: argparse.Namespace) -> int:
    return max(1, round(amount * args.scale))


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return int(text)
