"""What each program does for one saved write, as the kernel counts it."""

import argparse
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from harness import Machine, require
from process_tree import cpu_s, descendants
from saves_site import STOPS, Metrics
from writes_site import KEYS, Appenders

#: The column to which each event of `perf` adds.
EVENTS = {
    "sock:sock_send_length": "messages sent",
    "syscalls:sys_enter_fsync": "syncs",
    "syscalls:sys_enter_fdatasync": "syncs",
    "syscalls:sys_enter_syncfs": "syncs",
    "raw_syscalls:sys_enter": "system calls",
    "context-switches": "thread switches",
}
COLUMNS = list(dict.fromkeys(EVENTS.values()))


def programs_of(site: Appenders) -> dict[str, list[int]]:
    leader, drone = site.cluster.leader(), site.drone.process.pid
    return {
        "the proxy": [site.cluster.proxy.pid],
        "the drone": [drone],
        "guards and backends": list(descendants(drone)),
        "the leader": [leader.process.pid],
        "both followers": [it.process.pid for it in site.cluster.members if it is not leader],
    }


@contextmanager
def counting(pids: list[int]) -> Iterator[Counter[str]]:
    """The counts are there once the block has ended."""
    counts: Counter[str] = Counter()
    flags = ["--field-separator=,", f"--event={','.join(EVENTS)}", f"--pid={','.join(map(str, pids))}"]
    # perf counts for as long as its command runs.
    command, pipe = ["perf", "stat", *flags, "sh", "-c", "echo; cat"], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as perf:
        assert perf.stdout
        perf.stdout.readline()
        yield counts
        output = perf.communicate()[1]
    for count, *fields in (line.split(",") for line in output.splitlines()):
        if count.isdigit():
            counts[EVENTS[fields[1]]] += int(count)
    require(perf.returncode == 0 and counts, f"perf has failed: {output}")


def print_steps(site: Appenders, keys: int, seconds: int) -> None:
    load, programs = site.load(keys), programs_of(site)
    load.run(seconds / 2)

    def metrics() -> Metrics:
        return Metrics.read(site.cluster.api) + Metrics.read(site.drone.http)

    # Counting costs CPU, so the CPU has a run of its own.
    before_s = {name: cpu_s(*pids) for name, pids in programs.items()}
    writes = len(load.run(seconds))
    cpu_ms = {name: (cpu_s(*pids) - before_s[name]) * 1_000 / writes for name, pids in programs.items()}
    before = metrics()
    with ExitStack() as stack:
        counts = {name: stack.enter_context(counting(pids)) for name, pids in programs.items()}
        writes = len(load.run(seconds))
    growth = metrics() - before
    counts["all"], cpu_ms["all"] = sum(counts.values(), Counter()), sum(cpu_ms.values())

    print(f"\n| for each write, {keys} at once | {' | '.join(COLUMNS)} | CPU, ms |")
    print(f"| --- |{' ---: |' * (len(COLUMNS) + 1)}")
    for name, count in counts.items():
        cells = [f"{count[column] / writes:.1f}" for column in COLUMNS]
        print(f"| {name} | {' | '.join(cells)} | {cpu_ms[name]:.2f} |")
    entries, stops = growth["holdfast_log_last_index"] / writes, growth[f"{STOPS}_count"] / writes
    print(f"\nEach took {entries:.2f} log entries and {stops:.2f} stops.", flush=True)


def measure_steps(machine: Machine, args: argparse.Namespace) -> None:
    site = Appenders(machine, KEYS)
    for keys in (1, KEYS):
        print_steps(site, keys, args.seconds)
    site.verify()
