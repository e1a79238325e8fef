#!/usr/bin/env python3
"""What a changed line of a template's code costs, and a wake with code. `make bench NAME=code` runs it.

README.md has the method. A missed bar does not fail the run, but a drone with the wrong code does.
"""

import argparse
import json
import os
import random
import socket
import time
from pathlib import Path
from statistics import median
from typing import NamedTuple
from urllib.parse import urlsplit

from built_in_site import BUILT_IN, BuiltInCluster
from harness import (
    MB,
    PROGRAMS,
    ROOT,
    WAIT_S_MAX,
    Http,
    Machine,
    print_head,
    print_row,
    require,
    run_main,
    temporary_machine,
    wait_until,
)
from saves_site import positive
from wake import PAUSE_S, SERVER, first_byte

FILE_BYTES = 10_000
FILES_PER_DIRECTORY = 20
CHANGE_BYTES_MAX = 100_000
WAKE_RATIO_MAX = 1.1


class VersionCost(NamedTuple):
    uploaded: int
    downloaded: int
    put_s: float
    #: Of the first wake, which waits for the drone's download.
    wake_s: float


class CodeSite:
    """A cluster with two templates for the same server, of which `coded` has it in its code."""

    def __init__(self, machine: Machine, source: Path) -> None:
        self.machine = machine
        self.source = source
        self.cluster = BuiltInCluster(machine)
        self.drone = self.cluster.add_drone_on("dr-a", BUILT_IN)
        self.proxy_port = self.cluster.start_proxy()
        self.wakes = 0
        wait_until("the proxy", lambda: Http(self.proxy_port).open("GET", "/ready").read())
        self.put("plain", str(source / "server"))

    def put(self, template: str, program: str, *flags: str | Path) -> None:
        file = self.machine.directory / "template.json"
        file.write_text(json.dumps({"executable": {"command": [program]}, "key_domain": "keys.test"}))
        holdfast = (PROGRAMS / "holdfast", "--controller", self.cluster.urls)
        self.machine.run(*holdfast, "templates", "put", template, file, *flags)

    def wake_s(self, template: str) -> float:
        self.wakes += 1
        body = {"name": f"key-{self.wakes}", "template": template, "ttl_ms": 600_000}
        url = urlsplit(self.cluster.api.post("/ctrl/key/url", body)["key_url"])
        token = f"x-holdfast-token: {url.query.partition('=')[2]}\r\n"
        with socket.create_connection(("127.0.0.1", self.proxy_port), WAIT_S_MAX) as connection:
            time.sleep(PAUSE_S)
            asked = time.monotonic()
            arrived, started = first_byte(connection, url.netloc, "/", token)
        require(asked < started, "the key was running before its request")
        return arrived - asked

    def objects(self) -> dict[str, int]:
        paths = (path for member in self.cluster.members for path in member.replica.glob("keys/*/*"))
        return {path.name: path.stat().st_size for path in paths}

    def ship(self) -> VersionCost:
        objects = self.objects()
        downloaded = self.drone.counter("downloaded_bytes")
        began = time.monotonic()
        self.put("coded", "/run/holdfast-code/server", "--code", self.source)
        put_s = time.monotonic() - began
        wake_s = self.wake_s("coded")
        downloaded = self.drone.counter("downloaded_bytes") - downloaded
        uploaded = sum(size for name, size in self.objects().items() if name not in objects)
        newest = max(self.drone.directory.glob("files/code/*"), key=lambda it: int(it.name.split("-")[-1]))
        self.machine.run("diff", "--recursive", "--brief", self.source, newest / "tree")
        return VersionCost(uploaded, downloaded, put_s, wake_s)


def make_source(machine: Machine, source: Path, count: int) -> list[Path]:
    """The files are random bytes, so that compression flatters no figure."""
    paths = [source / f"package-{it // FILES_PER_DIRECTORY}/module-{it}.py" for it in range(count)]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(FILE_BYTES))
    (source / "server.c").write_text(SERVER)
    machine.run("cc", "-O2", "-static", "-o", source / "server", source / "server.c")
    os.sync()
    return paths


def measure_versions(site: CodeSite, paths: list[Path], changes: int) -> None:
    first = site.ship()
    costs = []
    for path in random.Random(1).choices(paths, k=changes):
        path.write_bytes(b"import one_more\n" + path.read_bytes())
        costs.append(site.ship())
    for path in paths:
        path.touch()
    fresh = site.ship()

    tree = f"{len(paths):,} files, {len(paths) * FILE_BYTES / MB:g} MB"
    print_head(tree, ["the first version", "a changed line, median", "worst", "a fresh checkout"])
    for field in ("uploaded", "downloaded"):
        values = [getattr(cost, field) for cost in costs]
        sizes = [getattr(first, field), median(values), max(values), getattr(fresh, field)]
        met = [True, *(size < CHANGE_BYTES_MAX for size in sizes[1:])]
        print_row(f"{field}, kB", [f"{it / 1_000:,.1f}" for it in sizes], "a line: under 100", met)
    for field, what in (("put_s", "`templates put`"), ("wake_s", "the first wake afterwards")):
        values = [getattr(cost, field) for cost in costs]
        times = [getattr(first, field), median(values), max(values), getattr(fresh, field)]
        print_row(f"{what}, s", [f"{it:.2f}" for it in times])


def measure_wakes(site: CodeSite, repeat: int) -> None:
    os.sync()
    samples: dict[str, list[float]] = {"plain": [], "coded": []}
    for turn in range(repeat):
        for template in sorted(samples, reverse=turn % 2 == 0):
            samples[template].append(site.wake_s(template) * 1_000)
    plain, coded = (median(it) for it in samples.values())
    print_head(f"median of {repeat}", ["without code", "with cached code"])
    cells = [f"{plain:.1f}", f"{coded:.1f} ({coded / plain:.2f} ×)"]
    print_row("a wake, ms", cells, f"at most {WAKE_RATIO_MAX} ×", [True, coded <= plain * WAKE_RATIO_MAX])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=positive, default=20_000, help="files of 10 kB in the code")
    parser.add_argument("--changes", type=positive, default=20, help="versions that each change one line")
    parser.add_argument("--repeat", type=positive, default=100, help="wakes of each template")
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where the data is kept")
    args = parser.parse_args()
    with temporary_machine("code-", args.dir) as root, root.part("site") as machine:
        source = machine.directory / "source"
        paths = make_source(machine, source, args.files)
        site = CodeSite(machine, source)
        measure_versions(site, paths, args.changes)
        measure_wakes(site, args.repeat)


if __name__ == "__main__":
    run_main("bench-code", main)
