#!/usr/bin/env python3
"""What a key's files cost, compared with a plain GET, restic and Litestream on one MinIO. `make bench NAME=files` runs it.

docs/reference/benchmarks/files.md has the method. PROGRAMS=DIR measures another build than target/release.
"""

import argparse
import hashlib
import json
import os
import shlex
import shutil
import sqlite3
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from harness import BUCKET, CLUSTER, MB, PROGRAMS, REGION, ROOT, ROW_BYTES, TOOLS, WAIT_S_MAX
from harness import Backend, Cluster, Drone, Machine, Minio, Samples
from harness import digest, install_tools, make_database, print_head, print_row, print_setup, require, say, stop, wait_until
from harness import require_programs, run_main, temporary_machine
from saves_site import copy_of

SIZES_MB = (1, 10, 100)
LARGE_BYTES = 1_000 * MB
DRAINED_KEYS, DRAINED_BYTES = 200, 5 * MB
#: One in so many drained keys is read back on another drone.
DRAINED_PER_SAMPLE = 20
CHANGE_ROW = f"UPDATE rows SET value = randomblob({ROW_BYTES}) WHERE id = (SELECT max(id) / 2 FROM rows)"


@contextmanager
def timed(times_ms: list[float]) -> Iterator[None]:
    """Flushes first, so that nobody pays for what was written earlier."""
    os.sync()
    began = time.perf_counter()
    yield
    times_ms.append((time.perf_counter() - began) * 1_000)


def rows_digest(path: Path) -> str:
    """Litestream adds tables to a database, so only the rows can be compared."""
    result = hashlib.sha256()
    with closing(sqlite3.connect(path)) as database:
        for (value,) in database.execute("SELECT value FROM rows ORDER BY id"):
            result.update(value)
    return result.hexdigest()


class Restic:
    def __init__(self, machine: Machine, store: Minio, source: Path) -> None:
        self.machine, self.store, self.prefix = machine, store, f"restic-{source.name}/"
        self.directory = machine.directory / self.prefix
        self.directory.mkdir()
        shutil.copy(source, self.directory / "db")
        self.run("init")
        self.run("backup", "db")

    def run(self, *arguments: str | Path) -> None:
        repository = f"s3:http://{self.store.address}/{BUCKET}/{self.prefix}"
        flags = ("--repo", repository, "--insecure-no-password", "--no-cache", "--quiet")
        self.machine.run(TOOLS / "bin/restic", *flags, *arguments, cwd=self.directory)

    def restore(self, target: Path) -> None:
        self.run("restore", "latest", "--no-lock", "--target", target)

    def change_row(self) -> int:
        before = self.store.sizes(self.prefix)
        with closing(sqlite3.connect(self.directory / "db", isolation_level=None)) as database:
            database.execute(CHANGE_ROW)
        self.run("backup", "db")
        return self.store.added_bytes(self.prefix, before)


class Litestream:
    def __init__(self, machine: Machine, store: Minio, source: Path) -> None:
        self.machine, self.store, self.name = machine, store, f"litestream-{source.name}"
        self.database, self.config = (machine.directory / f"{self.name}.{end}" for end in ("db", "yml"))
        shutil.copy(source, self.database)
        replica = {
            "type": "s3",
            "endpoint": f"http://{store.address}",
            "force-path-style": True,
            "region": REGION,
            "bucket": BUCKET,
            "path": self.name,
            "access-key-id": store.key,
            "secret-access-key": store.secret,
        }
        self.settings = {"dbs": [{"path": str(self.database), "replica": replica}]}
        self.config.write_text(json.dumps(self.settings))
        machine.run(TOOLS / "bin/litestream", "replicate", "-config", self.config, "-once")

    def restore(self, target: Path) -> None:
        self.machine.run(TOOLS / "bin/litestream", "restore", "-config", self.config, "-o", target / "db", self.database)

    def change_row(self) -> int:
        """Litestream runs during the change, as it is meant to. Its start and its compactions are not counted."""
        level_0 = f"{self.name}/0000/"
        process = self.machine.start(self.name, TOOLS / "bin/litestream", "replicate", "-config", self.config)
        with closing(sqlite3.connect(self.database, isolation_level=None, timeout=WAIT_S_MAX)) as database:

            def change() -> int:
                before = self.store.sizes(level_0)
                database.execute(CHANGE_ROW)
                wait_until("Litestream's upload", lambda: self.store.added_bytes(level_0, before))
                return self.store.added_bytes(level_0, before)

            # The first upload after a start may be of the whole database.
            change()
            added = change()
            stop(process)
        return added


# --- The measurements.


class Database:
    """One database in the hands of Holdfast, the peers and a plain object."""

    def __init__(self, cluster: Cluster, store: Minio, drones: tuple[Drone, Drone], size_mb: int) -> None:
        self.api, self.store, self.key = cluster.api, store, f"db-{size_mb}"
        self.home, self.elsewhere = drones
        self.samples: Samples = defaultdict(list)
        source, self.target = cluster.machine.directory / self.key, cluster.machine.directory / "restored"
        make_database(source, size_mb * MB)
        self.size, self.digest, self.rows_digest = source.stat().st_size, digest(source), rows_digest(source)
        store.open("PUT", self.key, body=source.read_bytes()).read()
        self.peers: dict[str, Restic | Litestream] = {
            "restic": Restic(cluster.machine, store, source),
            "litestream": Litestream(cluster.machine, store, source),
        }
        Backend(self.api, self.key, self.home, first=f"cp {shlex.quote(str(source))} db").end()

    def wake_without_files(self) -> None:
        os.sync()
        backend = Backend(self.api, "without-files", self.home, files=False)
        self.samples["without"].append(backend.wake_ms)
        backend.end()

    def wake_at_home(self) -> None:
        os.sync()
        before = self.home.counter("store_requests")
        backend = Backend(self.api, self.key, self.home)
        self.samples["requests"].append(self.home.counter("store_requests") - before)
        self.samples["home"].append(backend.wake_ms)
        backend.verify(self.digest)
        backend.end()

    def wake_elsewhere(self) -> None:
        self.home, self.elsewhere = self.elsewhere, self.home
        os.sync()
        before = self.home.counter("downloaded_bytes")
        backend = Backend(self.api, self.key, self.home)
        downloaded = self.home.counter("downloaded_bytes") - before
        require(downloaded > 0.9 * self.size, f"{self.home.name} downloaded only {downloaded} bytes of {self.key}")
        self.samples["elsewhere"].append(backend.wake_ms)
        backend.verify(self.digest)
        # Without a change, the other drone's working copy would stay current.
        (copy_of(backend) / "db").touch()
        backend.end()

    def restore_by_others(self) -> None:
        self.target.mkdir()
        self.store.open("HEAD", self.key).read()
        with timed(self.samples["get"]):
            self.store.download(self.key, len)
        with timed(self.samples["get to file"]), (self.target / "db").open("wb") as file:
            self.store.download(self.key, file.write)
        require(digest(self.target / "db") == self.digest, f"the GET of {self.key} returned wrong data")
        shutil.rmtree(self.target)
        for name, peer in self.peers.items():
            self.target.mkdir()
            with timed(self.samples[name]):
                peer.restore(self.target)
            require(rows_digest(self.target / "db") == self.rows_digest, f"{name} restored wrong rows of {self.key}")
            shutil.rmtree(self.target)

    def change_row(self) -> dict[str, int]:
        """Returns the bytes that each system uploads."""
        program = f"import sqlite3; db = sqlite3.connect('db'); db.execute({CHANGE_ROW!r}); db.commit(); db.close()"
        before = self.home.counter("uploaded_bytes")
        backend = Backend(self.api, self.key, self.home, first=shlex.join([sys.executable, "-I", "-c", program]))
        changed = backend.digest()
        require(changed != self.digest, f"the row of {self.key} has not changed")
        backend.end()
        uploaded = self.home.counter("uploaded_bytes") - before
        backend = Backend(self.api, self.key, self.elsewhere)
        backend.verify(changed)
        backend.end()
        return {"holdfast": uploaded} | {name: peer.change_row() for name, peer in self.peers.items()}


def measure_memory(cluster: Cluster) -> Samples:
    """Each figure is of a new drone, since an allocator keeps memory that earlier transfers have freed."""
    api = cluster.api
    growths_mib: Samples = defaultdict(list)
    saver, downloader, drained = (cluster.add_drone(name) for name in ("dr-save", "dr-download", "dr-drain"))

    say("saving and downloading 1 GB")
    backend = Backend(api, "large", saver, first=f"head -c {LARGE_BYTES} /dev/urandom >db")
    expected = backend.digest()
    with saver.memory_growth(growths_mib["a save of 1 GB"]):
        backend.end()
    with downloader.memory_growth(growths_mib["a download of 1 GB"]):
        backend = Backend(api, "large", downloader)
    backend.verify(expected)
    backend.end()

    say(f"draining {DRAINED_KEYS} keys")
    first = f"head -c {DRAINED_BYTES} /dev/urandom >db"
    backends = [Backend(api, f"drained-{number}", drained, first=first) for number in range(DRAINED_KEYS)]
    digests = {backend.key: backend.digest() for backend in backends[::DRAINED_PER_SAMPLE]}
    with drained.memory_growth(growths_mib[f"{DRAINED_KEYS} keys of {DRAINED_BYTES // MB} MB draining at once"]):
        api.post(f"/ctrl/c/{CLUSTER}/d/{drained.name}/drain", {"deadline_ms": 0})
        for backend in backends:
            wait_until(f"the save of {backend.key}", backend.saved_bytes)
            require(backend.saved_bytes() == DRAINED_BYTES, f"the save of {backend.key} has a wrong size")
    for key, expected in digests.items():
        Backend(api, key, downloader).verify(expected)
    return growths_mib


def print_wakes(sizes: list[Samples]) -> None:
    medians = [{name: statistics.median(values) for name, values in samples.items()} for samples in sizes]
    for it in medians:
        it["home more"], it["elsewhere more"] = it["home"] - it["without"], it["elsewhere"] - it["without"]
        it["limit"] = 1.5 * it["get"] + 50

    def row(what: str, name: str, bar: str = "", is_met: Callable[[dict[str, float]], bool] | None = None) -> None:
        print_row(what, [f"{it[name]:.1f}" for it in medians], bar, [is_met(it) for it in medians] if is_met else None)

    print_head("median, ms", [f"{size} MB" for size in SIZES_MB])
    row("a wake without files", "without")
    row("a wake at home, more than that", "home more", "at most 5", lambda it: it["home more"] <= 5)
    requests = [sum(samples["requests"]) for samples in sizes]
    print_row("requests to the store in all those wakes", [f"{it:.0f}" for it in requests], "none", [it == 0 for it in requests])
    row("a plain GET", "get")
    row("a plain GET into a file", "get to file")
    row("1.5 × a plain GET + 50", "limit")
    row("a wake elsewhere, more than without files", "elsewhere more", "at most that", lambda it: it["elsewhere more"] <= it["limit"])
    row("`restic restore`", "restic", "slower than the wake", lambda it: it["restic"] > it["elsewhere more"])
    row("`litestream restore`", "litestream", "slower than the wake", lambda it: it["litestream"] > it["elsewhere more"])


def measure(machine: Machine, controllers: int, repeat: int) -> None:
    store, cluster = Minio(machine), Cluster(machine, controllers)
    drones = cluster.add_drone("dr-a"), cluster.add_drone("dr-b")
    say("making and saving the databases")
    databases = [Database(cluster, store, drones, size) for size in SIZES_MB]
    for number in range(repeat):
        say(f"repetition {number + 1} of {repeat}")
        for database in databases:
            database.wake_without_files()
            database.wake_at_home()
            database.restore_by_others()
            database.wake_elsewhere()
    print_setup(machine, controllers, repeat)
    print_wakes([database.samples for database in databases])

    uploaded = databases[-1].change_row()
    print_head(f"uploaded after one row has changed in {SIZES_MB[-1]} MB", ["kB"])
    print_row("Holdfast", [f"{uploaded['holdfast'] / 1_000:,.1f}"], "under 1,000", [uploaded["holdfast"] < MB])
    print_row("restic", [f"{uploaded['restic'] / 1_000:,.1f}"])
    print_row("Litestream", [f"{uploaded['litestream'] / 1_000:,.1f}"])

    growths_mib = measure_memory(cluster)
    print_head("the drone's peak memory, more than before", ["MiB"])
    for what, (mib,) in growths_mib.items():
        print_row(what, [f"{mib:.1f}"], "under 100", [mib < 100])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeat", type=int, default=7, help="wakes and restores of each kind, of which the median counts")
    parser.add_argument("--controllers", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 8 GB during the run")
    args = parser.parse_args()
    require(args.repeat > 0, "--repeat must be at least 1")
    require_programs(PROGRAMS, "holdfast-controller", "holdfast-drone")
    install_tools()
    with temporary_machine("files-", args.dir) as machine:
        measure(machine, args.controllers, args.repeat)


if __name__ == "__main__":
    run_main("bench-files", main)
