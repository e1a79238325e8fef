"""Records the unfinished jobs of `loop.run_in_executor`, which `asyncio.to_thread` calls too.

The future that asyncio returns is done once it is cancelled, even if its function still runs. A job is a
`concurrent.futures.Future`, which cannot be cancelled while it runs.
"""

from __future__ import annotations

import asyncio
import inspect
import socket
from collections.abc import Callable
from concurrent.futures import Executor, Future
from types import SimpleNamespace
from typing import Any

Job = Future[Any]


class JobTracker:
    """Replaces a loop's `run_in_executor`, and adds each job to the sets from `owners` until the job is done."""

    def __init__(self, inner: Callable[..., asyncio.Future[Any]], owners: Callable[[], list[set[Job]]]) -> None:
        self._inner = inner
        self._owners = owners

    def __call__(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        owners = self._owners()
        # A name lookup relies on no key, and hangs in the same outage that loses the key.
        is_lookup = func in (socket.getaddrinfo, socket.getnameinfo)
        # The loop must see a coroutine function to reject it.
        if not owners or is_lookup or inspect.iscoroutinefunction(func):
            return self._inner(executor, func, *args)

        def record(job: Job) -> Job:
            for jobs in owners:
                jobs.add(job)
                job.add_done_callback(jobs.discard)
            return job

        if executor is not None:
            # Wrap `submit` and not `func`, which a process pool must pickle.
            return self._inner(SimpleNamespace(submit=lambda *call: record(executor.submit(*call))), func, *args)

        # The default executor is private, so a job of our own mirrors the state of the call.
        job: Job = Future()

        def run() -> Any:
            if not job.set_running_or_notify_cancel():
                return None
            try:
                return func(*args)
            finally:
                job.set_result(None)

        future = self._inner(None, run)
        future.add_done_callback(lambda _: job.cancel())
        record(job)
        return future
