"""Cancels the body of an `async with` until it has ended, since a single cancellation can be swallowed."""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
from collections.abc import AsyncGenerator, Coroutine, Generator, Iterator
from types import FrameType
from typing import Any

#: In how many consecutive iterations of the event loop the task is cancelled. That reaches a busy task at
#: each phase of a `wait_for`, which takes three.
BURST_ITERATIONS = 5
#: Pause between two bursts, in seconds, so that the loop does not spin while the task resists.
PAUSE_S = 0.02


class CancelScope:
    """The part of the current task from now until `close`. Use it only on the task's event loop."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("hold must be used inside a task")
        self._task = task
        self._cancelling_before = task.cancelling()
        self._cancellations = 0
        self._is_open = True
        self._rounds = 0
        #: What the task has waited for. It may outlive the scope: a `gather` ends with its first child.
        self._descendants: list[asyncio.Future[Any]] = []

    def cancel(self) -> None:
        """Cancels the task until `close`, and those it waits for until they are done.

        Call it once, from a callback of the loop. The task is suspended then, so it receives each
        cancellation before it can leave the scope.
        """
        roots: list[asyncio.Future[Any]] = [self._task] if self._is_open and not self._task.done() else []
        pending = _with_descendants(roots + self._descendants)
        if not pending:
            return
        for future in pending:
            future.cancel()
        self._descendants = [future for future in pending if future is not self._task]
        self._cancellations += len(roots)
        self._rounds += 1
        if self._rounds % BURST_ITERATIONS:
            self._task.get_loop().call_soon(self.cancel)
        else:
            self._task.get_loop().call_later(PAUSE_S, self.cancel)

    def close(self) -> bool:
        """Takes back its cancellations. Returns whether it has cancelled the task, and no one else has."""
        if not self._is_open:
            return False
        self._is_open = False
        # Timeouts and task groups around the scope rely on this count. The body may have lowered it too.
        for _ in range(min(self._cancellations, self._task.cancelling() - self._cancelling_before)):
            self._task.uncancel()
        return self._cancellations > 0 and self._task.cancelling() <= self._cancelling_before


def _with_descendants(roots: list[asyncio.Future[Any]]) -> list[asyncio.Future[Any]]:
    """Returns the unfinished among `roots` and all that they wait for and would cancel themselves.

    `shield` and `asyncio.wait` end the search: their tasks may belong to the rest of the program.
    """
    found = list(roots)
    seen = set(roots)
    for parent in found:
        for child in _children(parent):
            if asyncio.isfuture(child) and child not in seen:
                seen.add(child)
                found.append(child)
    return [future for future in found if not future.done()]


def _children(parent: asyncio.Future[Any]) -> Iterator[object]:
    """asyncio has no public way to ask this. If it renames an attribute, we only find fewer children."""
    yield from getattr(parent, "_children", ())  # Those of a `gather`.
    if not isinstance(parent, asyncio.Task):
        return
    yield getattr(parent, "_fut_waiter", None)
    for frame in _frames(parent.get_coro()):
        function = frame.f_globals.get("__name__"), frame.f_code.co_name
        if function == ("asyncio.tasks", "wait_for"):
            # In Python 3.11 it drops a cancellation if its argument is done by the time the task wakes. One
            # that never has to wait, such as `get` of a full queue, always is, however often we cancel.
            yield frame.f_locals.get("fut")
        elif function == ("asyncio.taskgroups", "__aexit__"):
            # A task group cancels its tasks only once.
            yield from getattr(frame.f_locals.get("self"), "_tasks", ())


def _frames(awaited: Any) -> Iterator[FrameType]:
    """Yields the frames of a suspended coroutine, and of all that it awaits."""
    # Bounded, since a hand-written wrapper may refer to the coroutine that awaits it.
    for _ in range(sys.getrecursionlimit()):
        if awaited is None:
            return
        frame = None
        if inspect.iscoroutine(awaited):
            frame, awaited = awaited.cr_frame, awaited.cr_await
        elif inspect.isasyncgen(awaited):
            frame, awaited = awaited.ag_frame, awaited.ag_await
        elif inspect.isgenerator(awaited):
            frame, awaited = awaited.gi_frame, awaited.gi_yieldfrom
        else:
            # The wrappers that `anext` and `__await__` return have no attribute for what they wrap.
            kinds = Coroutine, Generator, AsyncGenerator
            awaited = next((inner for inner in gc.get_referents(awaited) if isinstance(inner, kinds)), None)
        if frame is not None:
            yield frame
