#!/usr/bin/env python3
"""What --isolate-backends costs: a wake, requests through the proxy, and the memory of many backends.

`make bench NAME=isolation` runs it, as root. README.md has the method. A missed bar does not fail the run.
"""

import argparse
import ctypes
import os
import re
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from harness import PROGRAMS, ROOT, Backend, Machine, print_head, print_row, require, run_main, temporary_machine, wait_until
from saves_site import CLIENTS, positive
from wake import SERVER, Sleepers

WAKE_RATIO_MAX = 1.25
RATE_RATIO_MIN = 0.9
EXTRA_KIB_MAX = 1024
#: Backends that start at the same time.
BATCH = 50
#: The figures of /proc/meminfo that add up to the memory of processes and of the kernel, without cached files.
MEMORY = ("AnonPages", "Shmem", "Slab", "PageTables", "Percpu", "VmallocUsed")
CLONE_NEWNET = 0x4000_0000
LIBC = ctypes.CDLL(None, use_errno=True)

#: Serves empty responses on connections that it keeps open.
NGINX = """cat >nginx.conf <<END
daemon off; master_process off; user root; pid pid; events {}
http {
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    access_log off; keepalive_requests 1000000000;
    server { listen $PORT; return 200 ""; }
}
END
exec nginx -p "$PWD" -c nginx.conf -e stderr"""


def used_kib() -> int:
    figures = dict(re.findall(r"(\S+): +(\d+)", Path("/proc/meminfo").read_text()))
    return sum(int(figures[name]) for name in MEMORY)


class Contender:
    """A cluster in a network namespace of its own, so that it does not pay for the other's packet filter."""

    def __init__(self, machine: Machine, server: Path, programs: Path, variables: dict[str, str]) -> None:
        require(LIBC.unshare(CLONE_NEWNET) == 0, f"no network namespace: {os.strerror(ctypes.get_errno())}")
        self.network = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        machine.run("ip", "link", "set", "lo", "up")
        machine.variables = machine.variables | variables
        self.server = server
        self.sleepers = Sleepers(machine, server, programs, controllers=3)
        self.site = self.sleepers.site
        nginx = Backend(self.site.api, "nginx", self.site.drone, files=False, command=("sh", "-c", NGINX))
        self.target = self.site.through_proxy(nginx)
        self.is_isolated = "nginx" not in machine.run("ss", "--listening", "--tcp", "--processes")
        self.rates: list[float] = []

    def enter(self) -> None:
        require(LIBC.setns(self.network, CLONE_NEWNET) == 0, f"setns: {os.strerror(ctypes.get_errno())}")

    def await_ready(self, backend: str) -> None:
        path = f"/pub/b/{backend}/status"
        wait_until(backend, lambda: self.site.api.get(path)["status"] in ("ready", "terminated"))
        status = self.site.api.get(path)
        require(status["status"] == "ready", f"{backend} did not start: {status}")

    def fill(self, count: int) -> tuple[float, float]:
        """Starts so many backends, and leaves them running. Returns the KiB and the milliseconds for each."""
        self.enter()
        request = {"spawn_config": {"executable": {"command": [str(self.server)]}}}
        before = used_kib()
        began = time.monotonic()
        for done in range(0, count, BATCH):
            batch = [self.site.api.post("/ctrl/connect", request) for _ in range(min(BATCH, count - done))]
            for connected in batch:
                self.await_ready(connected["backend_id"])
        return (used_kib() - before) / count, (time.monotonic() - began) * 1_000 / count


def in_turn(both: list[Contender], rounds: int) -> Iterator[tuple[int, Contender]]:
    """Yields each from within its network. The one that went last in a round goes first in the next."""
    for number in range(rounds):
        for contender in reversed(both) if number % 2 else both:
            contender.enter()
            yield number, contender


def compare(both: list[Contender], args: argparse.Namespace) -> None:
    require([it.is_isolated for it in both] == [False, True], "only the second drone should isolate")
    print_head("", ["shared", "isolated", "difference"])

    for number, contender in in_turn(both, args.wakes):
        contender.sleepers.wake(f"key-{number}")
    shared, isolated = (it.sleepers.median("wake") for it in both)
    cells = [f"{shared:.2f}", f"{isolated:.2f}", f"{isolated / shared:.2f} ×"]
    print_row("a wake, ms", cells, f"at most {WAKE_RATIO_MAX} ×", [True, True, isolated / shared <= WAKE_RATIO_MAX])

    for _, contender in in_turn(both, args.rounds):
        contender.rates.append(contender.target.load("GET", CLIENTS, seconds=1)[1])
    shared, isolated = (statistics.median(it.rates) for it in both)
    cells = [f"{shared:,.0f}", f"{isolated:,.0f}", f"{isolated / shared:.2f} ×"]
    met = [True, True, isolated / shared >= RATE_RATIO_MIN]
    print_row("requests a second through the proxy", cells, f"at least {RATE_RATIO_MIN} ×", met)

    (shared, shared_ms), (isolated, isolated_ms) = (it.fill(args.backends) for it in both)
    cells = [f"{shared:,.0f}", f"{isolated:,.0f}", f"{isolated - shared:+,.0f}"]
    met = [True, True, isolated - shared < EXTRA_KIB_MAX]
    print_row(f"KiB for each of {args.backends:,} backends", cells, f"under {EXTRA_KIB_MAX:+,}", met)
    cells = [f"{shared_ms:.1f}", f"{isolated_ms:.1f}", f"{isolated_ms / shared_ms:.2f} ×"]
    print_row("ms for each of those starts", cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=Path, default=PROGRAMS, help="the directory of Holdfast's programs")
    parser.add_argument("--wakes", type=positive, default=40, help="wakes, of which the median counts")
    parser.add_argument("--rounds", type=positive, default=10, help="seconds of requests, likewise")
    parser.add_argument("--backends", type=positive, default=1_000, help="backends whose memory is measured")
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="for data; backends must see it")
    args = parser.parse_args()
    require(os.geteuid() == 0, "it needs root")
    with temporary_machine("isolation-", args.dir) as machine:
        server = machine.directory / "server"
        server.with_suffix(".c").write_text(SERVER.replace("INADDR_LOOPBACK", "INADDR_ANY"))
        machine.run("cc", "-O2", "-static", "-o", server, server.with_suffix(".c"))
        both = [
            Contender(machine.stack.enter_context(machine.part(name)), server, args.programs.resolve(), variables)
            for name, variables in (("shared", {}), ("isolated", {"HOLDFAST_ISOLATE_BACKENDS": "true"}))
        ]
        compare(both, args)


if __name__ == "__main__":
    run_main("bench-isolation", main)
