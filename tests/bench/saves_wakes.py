"""A wake on another drone, and the drones' memory, compared with an earlier build."""

import argparse
import os
import shlex
from pathlib import Path
from statistics import median

from harness import MB, PROGRAMS, Backend, Cluster, Machine, make_database, memory_mib, print_head, print_row, require
from saves_site import NOISE, copy_of, scaled

DATABASE_BYTES = 100 * MB
SMALL_FILES = 5_000
FILES_PER_DIRECTORY = 100


class MovingKey:
    """A key that moves between two drones of its own, so that their memory shows what it needs."""

    def __init__(self, cluster: Cluster, source: Path) -> None:
        self.cluster = cluster
        self.source = source
        self.drones = [cluster.add_drone(f"dr-{source.name}-{it}", cluster.machine.directory.name) for it in "ab"]
        self.unused_mib = self.memory_mib("VmRSS")
        self.wakes_ms: list[float] = []
        Backend(cluster.api, source.name, self.drones[0], first=shlex.join(["cp", "-r", f"{source}/.", "."])).end()

    def memory_mib(self, field: str) -> float:
        return max(memory_mib(drone.process.pid, field) for drone in self.drones)

    def move(self) -> None:
        self.drones.reverse()
        drone = self.drones[0]
        downloads = drone.counter("downloads")
        os.sync()
        backend = Backend(self.cluster.api, self.source.name, drone)
        self.wakes_ms.append(backend.wake_ms)
        self.cluster.machine.run("diff", "--recursive", "--brief", self.source, copy_of(backend))
        # Without a change, the other drone's working copy would stay current.
        next(it for it in copy_of(backend).rglob("*") if it.is_file()).touch()
        backend.end()
        require(drone.counter("downloads") > downloads, f"{drone.name} has not downloaded {backend.key}")


def make_sources(directory: Path, args: argparse.Namespace) -> dict[str, Path]:
    size = scaled(DATABASE_BYTES, args)
    count = scaled(SMALL_FILES, args)
    (directory / "database").mkdir()
    make_database(directory / "database/db", size)
    for number in range(count):
        path = directory / f"tree/package-{number // FILES_PER_DIRECTORY}/module-{number}.js"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(os.urandom(500).hex())
    return {f"a database of {size / MB:g} MB": directory / "database", f"{count:,} files of 1 kB": directory / "tree"}


def measure_wakes(machine: Machine, args: argparse.Namespace) -> None:
    sources = make_sources(machine.directory, args)
    builds = ({"wakes-earlier": args.earlier} if args.earlier else {}) | {"wakes-today": PROGRAMS}
    clusters = [Cluster(machine.stack.enter_context(machine.part(name)), args.controllers, it) for name, it in builds.items()]
    versions = [machine.run(programs / "holdfast-drone", "--version").strip() for programs in builds.values()]

    def row(what: str, values: list[float]) -> None:
        cells = [f"{it:,.1f}" for it in values]
        if args.earlier:
            print_row(what, cells, f"no worse, within {NOISE * 100:.0f} %", [True, values[1] <= values[0] * (1 + NOISE)])
        else:
            print_row(what, cells, "not compared: give `--earlier DIR`")

    print_head("a key that moves between two drones", versions)
    for what, source in sources.items():
        keys = [MovingKey(cluster, source) for cluster in clusters]
        for turn in range(2 * args.repeat + 1):
            for key in reversed(keys) if turn % 2 else keys:
                key.move()
        row(f"{what}: a wake elsewhere, median, ms", [median(key.wakes_ms) for key in keys])
        row("a drone's memory before it has a key, MiB", [key.unused_mib for key in keys])
        row("its peak, MiB", [key.memory_mib("VmHWM") for key in keys])
