"""What a fork and the end of the interpreter mean for the objects and threads of this package."""

from __future__ import annotations

import os
import socket
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol


class ForkAware(Protocol):
    """An object with locks, threads or connections."""

    def _after_fork(self) -> None:
        """Drops what belongs to the parent. It runs in the child, before any thread uses the object there."""


_objects: weakref.WeakSet[ForkAware] = weakref.WeakSet()
#: The process to which `_objects` belong.
_owner_pid = os.getpid()
#: By process id, since a lock that was inherited may be held forever.
_reset_locks: dict[int, threading.Lock] = {}


def reset_after_fork(instance: ForkAware) -> None:
    """Has `instance` reset in every child that is forked while it exists."""
    check_fork()
    _objects.add(instance)


def check_fork() -> None:
    """Resets all objects if this is a new child. Call it before using one: uWSGI forks without Python's hooks."""
    if (pid := os.getpid()) != _owner_pid:
        with _reset_locks.setdefault(pid, threading.Lock()):
            if pid != _owner_pid:
                _reset_all()


def _reset_all() -> None:
    global _owner_pid
    for instance in list(_objects):
        instance._after_fork()
    _owner_pid = os.getpid()
    _reset_locks.clear()


os.register_at_fork(after_in_child=_reset_all)


def disown(connection: socket.socket) -> None:
    """Drops a child's reference to a connection, so that it neither ends the connection nor keeps it open after the parent.

    The descriptor stays in use, because the socket object will close it.
    """
    if connection.fileno() >= 0:
        with suppress(OSError), open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), connection.fileno(), inheritable=False)


def start_optional(thread: threading.Thread) -> bool:
    """Starts a daemon thread if possible. From Python 3.12 on, none can be started in an `atexit` handler."""
    thread.daemon = True
    try:
        thread.start()
    except RuntimeError:
        return False
    return True


def start_or_run(work: Callable[[], None], name: str) -> None:
    """Runs `work` on a daemon thread, or on this thread if none can be started."""
    if not start_optional(threading.Thread(target=work, name=name)):
        work()
