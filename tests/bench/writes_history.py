"""The files that a steadily written key leaves in the copies, and what must survive their collection."""

import argparse
import hashlib
import io
import os
import subprocess
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

from harness import MIB, PROGRAMS, Controller, Machine, digest, require, say
from saves_site import copy_of, settle
from writes_site import APPENDED_BYTES, Appenders, print_figure

WRITES_PER_S = 20
FILES_MAX = 10_000
COUNT_EVERY_S = 5
#: The file that the slow download reads. It is much larger than what a download reads ahead.
BALLAST_MIB = 128
MINUTE_MS = 60_000
#: A save of each minute is kept for an hour.
MINUTES_KEPT = 60


def download_slowly(export: "subprocess.Popen[bytes]", seconds: int) -> str:
    """Returns the digest of the ballast."""
    result = hashlib.sha256()
    with tarfile.open(fileobj=export.stdout, mode="r|") as archive:
        for entry in archive:
            if entry.name.endswith("ballast") and (file := archive.extractfile(entry)):
                while data := file.read(MIB // 8):
                    result.update(data)
                    time.sleep(seconds / BALLAST_MIB / 8)
    export.communicate()
    require(export.returncode == 0, "the slow download has failed")
    return result.hexdigest()


def write_steadily(site: Appenders, seconds: int) -> tuple[list[int], list[float]]:
    """Returns the files in the fullest copy over time, and the time of each write in ms."""
    counts: list[int] = []
    times_ms = []
    began = time.monotonic()
    for number in range(seconds * WRITES_PER_S):
        time.sleep(max(0, began + number / WRITES_PER_S - time.monotonic()))
        sent = time.monotonic()
        site.target.request("POST")
        times_ms.append((time.monotonic() - sent) * 1_000)
        if len(times_ms) % (COUNT_EVERY_S * WRITES_PER_S) == 0 or not counts:
            counts.append(max(map(count_files, site.cluster.members)))
        if len(times_ms) % (60 * WRITES_PER_S) == 0:
            say(f"{counts[-1]:,} files after {len(times_ms):,} writes")
    rate = len(times_ms) / (time.monotonic() - began)
    require(rate > 0.95 * WRITES_PER_S, f"the key took only {rate:.1f} writes a second")
    return counts, times_ms


def count_files(member: Controller) -> int:
    return sum(len(files) for _, _, files in os.walk(member.replica))


def verify_save(member: Controller, key: str, save: Any, log: bytes) -> None:
    done = subprocess.run(member.export(key, save["id"]), env=member.machine.variables, capture_output=True)
    require(done.returncode == 0, f"{member.name} cannot restore {save['id']}: {done.stderr.decode()}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        contents = [file.read() for entry in archive if (file := archive.extractfile(entry))]
    require(contents == [log[: save["bytes"]]], f"{save['id']} is wrong in the copy of {member.name}")


def measure_history(machine: Machine, args: argparse.Namespace) -> None:
    site = Appenders(machine, 1, first=f"head -c {BALLAST_MIB}M /dev/urandom >ballast")
    cluster, key, directory = site.cluster, site.backends[0].key, copy_of(site.backends[0])
    expected = digest(directory / "ballast")
    settle(site.target)
    command = [str(PROGRAMS / "holdfast"), "--controller", cluster.urls, "files", "export", key]
    with (
        ThreadPoolExecutor(1) as pool,
        subprocess.Popen(command, env=machine.variables, stdout=subprocess.PIPE) as export,
    ):
        assert isinstance(export.stdout, io.BufferedReader)
        require(export.stdout.peek(), "the download has not begun")
        download = pool.submit(download_slowly, export, args.history_seconds)
        (directory / "ballast").unlink()
        began_ms = time.time_ns() // 1_000_000
        counts, times_ms = write_steadily(site, args.history_seconds)
        require(download.result() == expected, "the slow download has wrong data")

    site.verify()
    log = (directory / "log").read_bytes()
    require(len(log) >= len(times_ms) * APPENDED_BYTES, "the backend has lost writes")
    history = cluster.api.get(f"/ctrl/key/files/history?name={key}")["saves"]
    saves = [save for save in history if save["as_of_ms"] > began_ms]
    times = [*(save["as_of_ms"] for save in saves), began_ms][:MINUTES_KEPT]
    gap_ms = max(later - earlier for later, earlier in pairwise(times))
    require(gap_ms < 1.5 * MINUTE_MS, f"the history has a gap of {gap_ms} ms")
    for save in saves:
        for member in cluster.members:
            verify_save(member, key, save, log)

    # Fewer writes would stay under the bar without any collection.
    bar = FILES_MAX if len(times_ms) > FILES_MAX else None
    what = f"most files in a copy during {len(times_ms):,} writes, {WRITES_PER_S} a second"
    print_figure(what, max(counts), under=bar)
    print_figure("the slowest of those writes, ms", max(times_ms))
