"""Cancels the body of an `async with` until it has ended, since a single cancellation can be swallowed."""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Iterator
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

    def cancel(self) -> None:
        """Cancels the task and those it waits for, until `close`. Call it once, from a callback of the loop.

        The task is suspended then, so it receives each cancellation before it can leave the scope.
        """
        if not self._is_open or self._task.done():
            return
        self._task.cancel()
        self._cancellations += 1
        for child in _descendants(self._task):
            child.cancel()
        if self._cancellations % BURST_ITERATIONS:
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


def _descendants(task: asyncio.Future[Any]) -> list[asyncio.Future[Any]]:
    """Returns what `task` waits for, directly or not, and would cancel itself. A `shield` ends the search."""
    found = [task]
    seen = {task}
    for parent in found:
        for child in _children(parent):
            if asyncio.isfuture(child) and child not in seen:
                seen.add(child)
                found.append(child)
    return found[1:]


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
    while awaited is not None:
        frame = None
        if inspect.iscoroutine(awaited):
            frame, awaited = awaited.cr_frame, awaited.cr_await
        elif inspect.isasyncgen(awaited):
            frame, awaited = awaited.ag_frame, awaited.ag_await
        else:
            # What `anext` returns has no attribute for its generator.
            awaited = next(filter(inspect.isasyncgen, gc.get_referents(awaited)), None)
        if frame is not None:
            yield frame
