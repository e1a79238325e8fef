"""The processes below a benchmark: what they cost, and that none outlives it."""

import ctypes
import os
import signal
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
#: The processes that a drone keeps for each backend.
SUPERVISORS = ("holdfast-guard", "holdfast-init", "holdfast-deputy")
#: How long guards get to clean up after their backends were killed.
GUARDS_END_S_MAX = 5


def descendants(root: int) -> dict[int, str]:
    """The name of each living process below `root`."""
    children: defaultdict[int, dict[int, str]] = defaultdict(dict)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            name, rest = Path(f"/proc/{pid}/stat").read_text(errors="replace").split("(", 1)[1].rsplit(")", 1)
            state, parent = rest.split()[:2]
            if state != "Z":
                children[int(parent)][int(pid)] = name
    found: dict[int, str] = {}
    parents = [root]
    while parents:
        below = children.pop(parents.pop(), {})
        found |= below
        parents += below
    return found


def cpu_s(*pids: int) -> float:
    """Reads the clocks of `clock_getcpuclockid`, since the ticks in /proc are too coarse for a thousand nearly idle processes."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


@contextmanager
def killing_leftovers() -> Iterator[None]:
    """Backends outlive a drone that crashes. As a subreaper this process inherits them, and so can tell them from others'."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")
    try:
        yield
    finally:
        spare_guards_until = time.monotonic() + GUARDS_END_S_MAX
        while (left := descendants(os.getpid())) and time.monotonic() < spare_guards_until + GUARDS_END_S_MAX:
            for pid, name in left.items():
                if name not in SUPERVISORS or time.monotonic() > spare_guards_until:
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)
