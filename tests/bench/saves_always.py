"""What `"save": "always"` costs a client while nothing changes, compared with `response`."""

import argparse
import base64
import os
import shlex
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from statistics import median

from harness import CLUSTER, MB, WAIT_S_MAX, Machine, Samples, print_head, print_row, require
from saves_site import FILES, STOPS, WRITES_PER_TURN, App, Metrics, Site, Target, scaled, times_ms

MODES = ("response", "always")
#: A small directory is scanned, a larger one is watched, and an open database refuses a read lease.
LAYOUTS = {"one file": ("files", 0), "1,000 files": ("files", 1_000), "SQLite, WAL": ("database", 100)}
DOWNLOAD_BYTES = 100 * MB
MESSAGE_BYTES = 32


class WebSocket:
    def __init__(self, target: Target) -> None:
        self.socket = socket.create_connection(("127.0.0.1", target.http.port), WAIT_S_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.received = self.socket.makefile("rb")
        self.socket.sendall(
            f"GET {target.path}echo HTTP/1.1\r\nhost: {CLUSTER}\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
            f"sec-websocket-version: 13\r\nsec-websocket-key: {base64.b64encode(os.urandom(16)).decode()}\r\n\r\n".encode()
        )
        head = list(iter(lambda: self.received.readline().strip(), b""))
        require(head and head[0].startswith(b"HTTP/1.1 101"), f"the WebSocket was refused: {head}")

    def echo(self) -> None:
        message = os.urandom(MESSAGE_BYTES)
        # A final binary frame, whose mask of zeros leaves the message as it is.
        self.socket.sendall(bytes([0x82, 0x80 | MESSAGE_BYTES, 0, 0, 0, 0]) + message)
        require(self.received.read(2 + MESSAGE_BYTES)[2:] == message, "the echo differs from the message")

    def close(self) -> None:
        self.received.close()
        self.socket.close()


def start_in_both_modes(site: Site, name: str, first: str = "") -> dict[str, App]:
    return {mode: App(site, f"{name}-{mode}", {"save": mode, "exclude": ["*-shm"]}, first) for mode in MODES}


def measure_reads(site: Site, apps: dict[str, App], turns: int) -> tuple[Samples, list[Metrics]]:
    """Returns the times by mode and kind, and the growth of the drone's and the leader's metrics in each turn of `always`."""
    samples: Samples = defaultdict(list)
    growths = []

    def metrics() -> Metrics:
        return Metrics.read(site.drone.http) + Metrics.read(site.api)

    for _ in range(turns):
        for mode, app in apps.items():
            before = metrics()
            samples[f"{mode} read"] += times_ms(partial(app.target.request, "GET"), WRITES_PER_TURN)
            with closing(WebSocket(app.target)) as websocket:
                samples[f"{mode} echo"] += times_ms(websocket.echo, WRITES_PER_TURN)
            if mode == "always":
                growths.append(metrics() - before)
    return samples, growths


def compare_reads(site: Site, turns: int) -> None:
    pairs = [start_in_both_modes(site, f"read-{number}") for number in range(len(LAYOUTS))]
    for apps, (what, amount) in zip(pairs, LAYOUTS.values(), strict=True):
        for app in apps.values():
            app.make(what, amount)
            app.settle()
    os.sync()
    results = [measure_reads(site, apps, turns) for apps in pairs]

    print_head(f"{turns * WRITES_PER_TURN} of each with nothing changed, median, ms", list(LAYOUTS))
    for kind, what in (("read", "a read"), ("echo", "a WebSocket echo")):
        medians = {mode: [median(samples[f"{mode} {kind}"]) for samples, _ in results] for mode in MODES}
        more = [always - response for response, always in zip(medians["response"], medians["always"], strict=True)]
        print_row(f"{what} under `response`", [f"{it:.2f}" for it in medians["response"]])
        print_row("under `always`, more than that", [f"{it:.2f}" for it in more], "at most 3", [it <= 3 for it in more])

    def count_row(what: str, metric: str, combine: Callable[[Iterable[float]], float], has_bar: bool = True) -> None:
        values = [combine(it[metric] for it in growths) for _, growths in results]
        print_row(what, [f"{it:.0f}" for it in values], "none" if has_bar else "", [it == 0 for it in values] if has_bar else None)

    count_row("stops under `always`", f"{STOPS}_count", sum)
    count_row("requests to the store", f"{FILES}store_requests_total", sum)
    # No metric tells a round's entries from the renewals that go on anyway, but those fall into only some of the short turns.
    count_row("log entries in the quietest turn", "holdfast_log_last_index", min)
    count_row("in all turns, with the cluster's own", "holdfast_log_last_index", sum, has_bar=False)
    for apps in pairs:
        site.verify_head(apps["always"].backend)


def download_mb_per_s(target: Target, expected: bytes) -> float:
    buffer = bytearray(len(expected))
    rest = memoryview(buffer)
    began = time.perf_counter()
    response = target.http.open("GET", f"{target.path}download", headers={"host": CLUSTER})
    while rest and (count := response.readinto(rest)):
        rest = rest[count:]
    elapsed_s = time.perf_counter() - began
    require(buffer == expected and response.read() == b"", "the download differs from the file")
    return len(expected) / MB / elapsed_s


def compare_downloads(site: Site, size: int, turns: int) -> None:
    content = os.urandom(size)
    source = site.machine.directory / "download"
    source.write_bytes(content)
    apps = start_in_both_modes(site, "download", shlex.join(["cp", str(source), "download"]))
    for app in apps.values():
        app.settle()
    os.sync()
    rates: Samples = defaultdict(list)
    for _ in range(turns):
        for mode, app in apps.items():
            rates[mode].append(download_mb_per_s(app.target, content))
    response, always = (median(rates[mode]) for mode in MODES)
    print_head(f"a download of {size / MB:g} MB, median", [f"`{mode}`" for mode in MODES])
    print_row("MB/s", [f"{response:,.0f}", f"{always:,.0f}"], "at least half the rate", [True, always >= response / 2])


def measure_always(machine: Machine, args: argparse.Namespace) -> None:
    site = Site(machine, args.controllers)
    compare_reads(site, 4 * args.repeat)
    compare_downloads(site, scaled(DOWNLOAD_BYTES, args), 2 * args.repeat + 1)
