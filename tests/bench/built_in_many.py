"""What many keys with files cost a controller that is idle, or that restarts.

No backend runs: each key gets a save of one small file through the import routes. docs/internals/files-format.md describes it.
"""

import argparse
import io
import os
import struct
import subprocess
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from blake3 import blake3
from built_in_site import BUILT_IN, BuiltInCluster
from harness import Controller, Http, Machine, print_head, print_row, require, say, stop, wait_until
from process_tree import cpu_s
from saves_site import Metrics

FEW_KEYS, MISSED_SAVES = 100, 10
IMPORTS_AT_ONCE = 48
KEYS_PER_PROGRESS_LINE = 20_000
#: For compactions, and the other work that follows many writes.
SETTLE_S = 10
#: Two readings of an idle controller's CPU differ by up to this factor.
NOISE = 1.25

FILE_NAME = b"note"
KIND_IMPORT = 3


def numbers(*values: int) -> bytes:
    """The variable-length integers of bincode 2."""

    def one(value: int) -> bytes:
        if value < 251:
            return bytes([value])
        marker, width = (251, 2) if value < 1 << 16 else (252, 4) if value < 1 << 32 else (253, 8)
        return bytes([marker]) + value.to_bytes(width, "little")

    return b"".join(map(one, values))


def sized(data: bytes) -> bytes:
    return numbers(len(data)) + data


def manifest(key: str, save_id: tuple[int, int, int], now_ms: int, content: bytes) -> bytes:
    """A save of format 1 with one file of one block, which is in the tail. It keeps no earlier save."""
    # The seconds are signed, which doubles them.
    owner_and_time = (0, 0, 2 * (now_ms // 1_000), 0)
    nodes = numbers(2, 0, 0o700, *owner_and_time, 0, 0, 0, 1, 0o600, *owner_and_time, len(content), 0, 0)
    entries = numbers(2, 0, 0, 0, 0, 0, 1, 0, len(FILE_NAME))
    blocks = numbers(1, 1, 0) + blake3(content).digest(16) + numbers(0, 0)
    tree = nodes + entries + sized(FILE_NAME) + blocks
    save = numbers(*save_id, KIND_IMPORT, now_ms, len(content), 1)
    summary = sized(b"") + sized(key.encode()) + save + numbers(0, 0, len(tree)) + blake3(tree).digest() + numbers(len(content))
    checked = struct.pack("<II", 1, len(summary)) + summary
    return b"HFFILES\n" + blake3(checked).digest() + checked + tree + content


def import_save(api: Http, key: str) -> str:
    """Returns the id of the save, which is also the content of its file."""
    lock = api.post("/ctrl/key/files/import", {"name": key, "store": BUILT_IN})
    now_ms = time.time_ns() // 1_000_000
    save_id = lock["epoch"], lock["token"], now_ms
    text, name = "-".join(map(str, save_id)), "-".join(f"{it:020}" for it in save_id)
    body = manifest(key, save_id, now_ms, text.encode())
    path = f"/ctrl/files/object?namespace=&name={key}&object={name}&save=true"
    api.connection.request("PUT", path, body, {"content-type": "application/octet-stream"})
    response = api.connection.getresponse()
    said = response.read()
    require(response.status < 300, f"PUT {path}: {response.status} {said!r}")
    save = {"id": text, "kind": "import", "as_of_ms": now_ms, "bytes": len(text), "files": 1}
    parent = lock["head"]["id"] if "head" in lock else None
    api.post("/ctrl/key/files/import/commit", {"name": key, "store": BUILT_IN, "parent": parent, "save": save})
    return text


def make_keys(cluster: BuiltInCluster, key_numbers: range) -> None:
    def make(share: range) -> None:
        api = Http(cluster.api.port)
        with closing(api.connection):
            for number in share:
                wait_until(f"the import of key-{number}", partial(import_save, api, f"key-{number}"))
                if number and number % KEYS_PER_PROGRESS_LINE == 0:
                    say(f"{number:,} keys")

    # Short shares, so that an interrupt does not wait for all keys.
    shares = [key_numbers[at : at + 50] for at in range(0, len(key_numbers), 50)]
    with ThreadPoolExecutor(IMPORTS_AT_ONCE) as pool:
        list(pool.map(make, shares))
    count = sum(it["keys"] for it in cluster.api.get("/ctrl/files/stores")["stores"])
    require(count == key_numbers.stop, f"the store has {count} keys in place of {key_numbers.stop}")


def verify(member: Controller, key: str, save: str) -> None:
    done = subprocess.run(member.export(key, save), env=member.machine.variables, capture_output=True)
    require(done.returncode == 0, f"the copy of {member.name} cannot restore {key}: {done.stderr.decode()}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        contents = [file.read() for it in archive if (file := archive.extractfile(it))]
    require(contents == [save.encode()], f"{key} has {contents} in the copy of {member.name}")


def idle_percents(cluster: BuiltInCluster, seconds: int) -> list[float]:
    """Of a core, for the leader and for the busier follower."""
    cluster.wait_complete()
    os.sync()
    time.sleep(SETTLE_S)
    leader = cluster.leader()
    before = {member: cpu_s(member.process.pid) for member in cluster.members}
    time.sleep(seconds)
    percents = {member: (cpu_s(member.process.pid) - used_s) / seconds * 100 for member, used_s in before.items()}
    return [percents.pop(leader), max(percents.values())]


def measure_restart(cluster: BuiltInCluster, keys: int) -> None:
    member = cluster.follower()
    stop(member.process)
    saves = {f"key-{number}": import_save(cluster.api, f"key-{number}") for number in range(MISSED_SAVES)}
    began = time.monotonic()
    member.start()
    wait_until(f"{member.name} to serve", lambda: member.http.open("GET", "/ctrl/ready").read() is not None)
    cluster.wait_complete()
    seconds = time.monotonic() - began
    for key, save in saves.items():
        verify(member, key, save)
    fetched = Metrics.read(member.http)["holdfast_files_copy_fetched_objects_total"]
    print_head(f"a restart that has missed {MISSED_SAVES} saves", [f"{keys:,} keys"])
    print_row("objects fetched", [f"{fetched:.0f}"], f"at most {MISSED_SAVES}", [fetched <= MISSED_SAVES])
    print_row("seconds until its copy is complete", [f"{seconds:.1f}"])


def measure_many(machine: Machine, args: argparse.Namespace) -> None:
    cluster = BuiltInCluster(machine)
    # The first drone claims the store.
    cluster.add_drone_on("dr-built-in", BUILT_IN)
    first = import_save(cluster.api, "key-0")
    cluster.wait_complete()
    for member in cluster.members:
        verify(member, "key-0", first)
    make_keys(cluster, range(1, FEW_KEYS))
    few = idle_percents(cluster, args.idle_seconds)
    make_keys(cluster, range(FEW_KEYS, args.keys))
    many = idle_percents(cluster, args.idle_seconds)

    ratios = [after / before for before, after in zip(few, many, strict=True)]
    print_head("an idle controller, % of a core", ["the leader", "the busier follower"])
    print_row(f"{FEW_KEYS} keys with files", [f"{it:.2f}" for it in few])
    print_row(f"{args.keys:,} keys with files", [f"{it:.2f}" for it in many])
    print_row("×", [f"{it:.2f}" for it in ratios], f"no growth: at most {NOISE}", [it <= NOISE for it in ratios])
    measure_restart(cluster, args.keys)
