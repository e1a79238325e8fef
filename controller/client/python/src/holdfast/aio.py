"""The client for asyncio.

Its requests run in threads of their own, so a key is also renewed while the event loop is busy. A cancelled task ends its request.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import islice
from typing import Any, Self, TypeVar, Unpack

from . import client as threaded
from ._acquire import WITHDRAW_S
from ._aio_management import AsyncManagement
from ._aio_scope import CancelScope
from ._deadlines import Lost, Wait
from ._exec import ExecOutput
from ._exec import Execution as ThreadedExecution
from ._holder_watch import HolderWatch as ThreadedHolderWatch
from ._lease import RELEASE_S_MAX
from ._lease import Lease as ThreadedLease
from ._transport import Cancellation
from .errors import LeaseLost
from .types import Connection, ConnectOptions, Holder, KeyEvent, KeyList, SpawnConfig, Status

#: How long a lost block waits for its tasks and executor jobs beyond the grace, in seconds.
TASKS_AFTER_GRACE_S = 1.0

T = TypeVar("T")


async def _in_thread(work: Callable[[], T], cancel: Cancellation, undo: Callable[[T], None] = lambda _: None) -> T:
    """Runs `work` in a thread of its own: the threads of the default executor are few, and some requests wait for long.

    If the task is cancelled, `cancel` ends the work. If it had succeeded by then, `undo` gets the result. The interpreter
    waits for both before it exits.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()
    results: list[T] = []

    def settle(result: T | None, error: BaseException | None) -> None:
        if not future.done():
            future.set_exception(error) if error else future.set_result(result)  # type: ignore[arg-type]

    def clean_up() -> None:
        worker.join(RELEASE_S_MAX)
        if results:
            undo(results[0])

    def run() -> None:
        result, error = None, None
        try:
            result = work()
            results.append(result)
        except BaseException as raised:
            error = raised
        try:
            loop.call_soon_threadsafe(settle, result, error)
        except RuntimeError:  # The loop is closed.
            if error is None:
                undo(result)  # type: ignore[arg-type]

    worker = threading.Thread(target=run, name="holdfast request", daemon=True)
    worker.start()
    try:
        return await future
    except BaseException:
        if future.done() and not future.cancelled() and future.exception():
            raise
        cancel.cancel()
        # Not `atexit`, which the children of `multiprocessing` skip.
        try:
            threading.Thread(target=clean_up, name="holdfast clean-up", daemon=False).start()
        except RuntimeError:  # The interpreter is exiting already.
            clean_up()
        raise


async def _finish(work: Callable[[], T]) -> T:
    """Runs `work` to its end, even if the task is cancelled. Without a thread or a loop it blocks instead."""
    has_begun = False

    def run() -> T:
        nonlocal has_begun
        has_begun = True
        return work()

    try:
        return await _in_thread(run, Cancellation())
    except RuntimeError:
        if has_begun:
            raise
    return work()


async def _iterate(items: Iterator[T], cancel: Cancellation) -> AsyncGenerator[T, None]:
    try:
        # In a list, because None may be an item.
        while taken := await _in_thread(lambda: list(islice(items, 1)), cancel):
            yield taken[0]
    finally:
        cancel.cancel()


def _call_soon_when_ended(lease: ThreadedLease, callback: Callable[[], None]) -> None:
    """Has the running loop call `callback` once the lease is not held. That needs no new thread."""
    loop = asyncio.get_running_loop()

    def schedule() -> None:
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(callback)

    lease._add_listener(schedule)


class Lease:
    """A key that this program holds: see `Client.hold`.

    Other threads may use all but `lost`, `release` and `close`.
    """

    def __init__(self, lease: ThreadedLease) -> None:
        self._lease = lease
        #: Fencing token: larger than that of every earlier holder. Hand it to whatever the work writes to.
        self.token = lease.token
        #: Set once the key is lost or released.
        self.lost = asyncio.Event()
        with suppress(RuntimeError):  # There is no event loop.
            _call_soon_when_ended(lease, self.lost.set)

    @property
    def held(self) -> bool:
        """Whether the key is still held. Once it is not, it never is again."""
        return self._lease.held

    @property
    def why_lost(self) -> Lost | None:
        """Why the key is lost; none while it is held."""
        return self._lease.why_lost

    @property
    def left_s(self) -> float:
        """Seconds until no work that relies on the key may run. It grows with each renewal."""
        return self._lease.left_s

    def check(self) -> None:
        """Raises `LeaseLost` if the key is not held any more. A task that never awaits is not cancelled, so it should call this."""
        self._lease.check()

    def loss(self) -> LeaseLost:
        """The error that says why the key is lost."""
        return self._lease.loss()

    def call_when_lost(self, callback: Callable[[], object]) -> None:
        """As `holdfast.Lease.call_when_lost`. The callback runs in a thread, not on the event loop."""
        self._lease._add_callback(callback, 0.0)

    async def release(self) -> bool:
        """As `holdfast.Lease.release`. The release goes on if the task is cancelled."""
        self._lease._stop()
        return await _finish(self._lease.release)

    async def close(self, within_s: float = RELEASE_S_MAX) -> None:
        """Frees the key as the end of the block does. After `within_s` it goes on in the background."""
        if self._lease._end_block():
            await _finish(lambda: self._lease._release_within(within_s))


class HolderWatch:
    """As `holdfast.HolderWatch`, for `async for`."""

    def __init__(self, watch: ThreadedHolderWatch, cancel: Cancellation) -> None:
        #: False before the first value, and after a None that stands for a ttl without contact.
        self.is_known = False
        self._states = _iterate(((holder, watch.is_known) for holder in watch), cancel)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Holder | None:
        holder, self.is_known = await anext(self._states)
        return holder

    async def aclose(self) -> None:
        """Ends the watch and its connection."""
        await self._states.aclose()


class Execution:
    """As `holdfast.Execution`, for `async with`. One task may write while another reads."""

    def __init__(self, execution: ThreadedExecution) -> None:
        self._execution = execution

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def write(self, data: bytes | str) -> bool:
        """Waits until the command has got this input. Returns False if it takes no more. If it fails or is cancelled, close."""
        self._execution._is_input_cut = True
        is_open, clone = await self._call(lambda clone: clone.write(data))
        self._execution._written = clone._written
        self._execution._chunk_bytes = clone._chunk_bytes
        self._execution._is_input_cut = False
        return is_open

    async def end_input(self) -> None:
        """Ends the command's input."""
        await self._call(ThreadedExecution.end_input)

    async def resize(self, columns: int, rows: int) -> None:
        """Changes the size of the command's terminal."""
        await self._call(lambda clone: clone.resize(columns, rows))

    async def read(self) -> ExecOutput:
        """Waits for output. The last has `exited`. A cancelled read loses nothing."""
        output, clone = await self._call(ThreadedExecution.read)
        self._execution._sequence = clone._sequence
        return output

    async def close(self) -> None:
        """Ends the command and its children if it still runs."""
        await _in_thread(self._execution.close, Cancellation())

    async def _call(self, work: Callable[[ThreadedExecution], T]) -> tuple[T, ThreadedExecution]:
        """Works on a clone, so that a cancelled call ends only its own request and moves no position."""
        cancel = Cancellation()
        clone = self._execution._cancelled_by(cancel)
        return await _in_thread(lambda: work(clone), cancel), clone


class Client(AsyncManagement):
    """As `holdfast.Client`, whose arguments it has, for asyncio."""

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        deadline_s: float = threaded.DEADLINE_S_DEFAULT,
    ) -> None:
        self._client = threaded.Client(
            urls, token=token, token_file=token_file, ca_file=ca_file, deadline_s=deadline_s
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends the client: see `holdfast.Client.close`. The blocks of its leases are cancelled."""
        self._client._shut_down()
        await _finish(self._client._wait_for_releases)

    #: The name that `contextlib.aclosing` calls.
    aclose = close

    async def connect(
        self,
        key: str | None = None,
        spawn_config: SpawnConfig | None = None,
        *,
        namespace: str = "",
        tag: str = "",
        user: str | None = None,
        auth: Mapping[str, Any] | None = None,
        wait_s: float = 40.0,
        request_id: str | None = None,
        token_ttl_s: float | None = None,
        template: str | None = None,
        key_url_ttl_s: float | None = None,
    ) -> Connection:
        """Returns the backend that holds a key. If the key is free, a backend is started from `spawn_config` or `template`."""
        return await self._call(
            lambda client: client.connect(
                key, spawn_config, namespace=namespace, tag=tag, user=user, auth=auth, wait_s=wait_s, request_id=request_id,
                token_ttl_s=token_ttl_s, template=template, key_url_ttl_s=key_url_ttl_s,
            )
        )

    async def connect_ready(
        self,
        key: str | None = None,
        spawn_config: SpawnConfig | None = None,
        **options: Unpack[ConnectOptions],
    ) -> Connection:
        """As `connect`, but returns only when the backend is ready. Raises `BackendEnded` if it ends before."""
        return await self._call(lambda client: client.connect_ready(key, spawn_config, **options))

    async def status(self, backend_id: str) -> Status:
        """Returns the latest status of a backend."""
        return await self._call(lambda client: client.status(backend_id))

    def follow_status(self, backend_id: str) -> AsyncIterator[Status]:
        """Yields each status of a backend once, past ones first, until it is terminated. Reconnects by itself."""
        cancel = Cancellation()
        return _iterate(self._client.cancelled_by(cancel).follow_status(backend_id), cancel)

    async def terminate(self, backend_id: str, *, hard: bool = False) -> None:
        """Asks a backend to end: after its grace period, or at once."""
        await self._call(lambda client: client.terminate(backend_id, hard=hard))

    async def keys(self, *, namespace: str | None = None, prefix: str = "") -> KeyList:
        """Returns all held keys, of one namespace if it is given."""
        return await self._call(lambda client: client.keys(namespace=namespace, prefix=prefix))

    def watch_keys(
        self, *, namespace: str | None = None, prefix: str = "", start: str | int | None = None
    ) -> AsyncIterator[KeyEvent]:
        """Yields what becomes of keys, without a gap however often the watch reconnects: see `holdfast.Client.watch_keys`.

        Without `start`, this call requests the current position without blocking the event loop. Later
        requests of this client wait for that, so the watch misses nothing that they do or have not seen.
        """
        cancel = Cancellation()
        client = self._client.cancelled_by(cancel)
        events = client._watch(namespace, prefix, client._list_ahead() if start is None else start)
        return _iterate(events, cancel)

    async def holder(self, name: str, *, namespace: str = "") -> Holder | None:
        """Returns who holds a key, or None if it is free."""
        return await self._call(lambda client: client.holder(name, namespace=namespace))

    def watch_holder(self, name: str, *, namespace: str = "") -> HolderWatch:
        """Yields who holds a key, now and at each change: see `holdfast.Client.watch_holder`."""
        cancel = Cancellation()
        return HolderWatch(self._client.cancelled_by(cancel).watch_holder(name, namespace=namespace), cancel)

    async def stop_key(self, name: str, *, namespace: str = "", wait_s: float | None = None) -> Holder | None:
        """Ends a key's holder and waits for that: see `holdfast.Client.stop_key`."""
        return await self._call(lambda client: client.stop_key(name, namespace=namespace, wait_s=wait_s))

    @asynccontextmanager
    async def hold(
        self,
        name: str,
        *,
        namespace: str = "",
        tag: str = "",
        holder: str | None = None,
        ttl_s: float | None = None,
        wait_s: float | None = 0.0,
        end_process: bool = True,
    ) -> AsyncIterator[Lease]:
        """Holds a key while the body of `async with` runs. The arguments are those of `holdfast.Client.hold`.

        If the key is lost, the body and the tasks created in it are cancelled again and again until they have
        ended, also where they await in `finally`. The block also waits for the work that they gave to `to_thread`
        or `run_in_executor`, and then raises `LeaseLost`. If any of this still runs at the hard deadline, the
        process is ended.
        """
        loop = asyncio.get_running_loop()
        wait = Wait(wait_s)

        def acquire(client: threaded.Client) -> ThreadedLease:
            lease = client.hold(
                name, namespace=namespace, tag=tag, holder=holder, ttl_s=ttl_s, wait_s=wait_s, end_process=end_process
            )
            lease._holding.is_orphaned = loop.is_closed
            return lease

        while True:
            lease = await self._call(acquire, undo=lambda unwanted: unwanted.close(WITHDRAW_S))
            # The event loop may have been busy since the key was acquired.
            if lease.held:
                break
            lease._stop()
            lease._release_later()
            if (wait_s := wait.left_s()) == 0:
                raise lease.loss()
        raised: BaseException | None = None
        try:
            lease._begin_block()
            scope = CancelScope()
            _call_soon_when_ended(lease, lambda: scope.cancel() if lease.why_lost else None)
            try:
                yield Lease(lease)
            except (Exception, asyncio.CancelledError) as error:
                if lease.why_lost is None:
                    raise
                raised = error
            finally:
                scope.close()
                # Wait after `SystemExit` and `GeneratorExit` too: neither stops a thread. The block stays open
                # for its tasks and jobs, so the watchdog ends the process before this wait is over.
                if loop.is_running() and lease.why_lost is not None:
                    await scope.end(raised, lease._holding.grace_s + TASKS_AFTER_GRACE_S)
        finally:
            if lease._end_block():
                await _finish(lambda: lease._release_within(RELEASE_S_MAX))
        if isinstance(raised, LeaseLost):
            raise raised
        if lease.why_lost is not None:
            raise lease.loss() from raised

    async def exec(
        self, name: str, command: Sequence[str], *, input: bytes | str | None = None, namespace: str = "",
        template: str | None = None, tag: str = "",
        cwd: str | os.PathLike[str] | None = None, env: Mapping[str, str] | None = None, timeout_s: float | None = None,
    ) -> ExecOutput:
        """Runs a command in a key's backend: see `holdfast.Client.exec`. If the task is cancelled, the command is ended."""
        return await self._call(
            lambda client: client.exec(
                name, command, input=input, namespace=namespace, template=template, tag=tag, cwd=cwd, env=env, timeout_s=timeout_s
            )
        )

    async def start_exec(
        self, name: str, command: Sequence[str], *, namespace: str = "", stdin: bool = False, terminal: tuple[int, int] | None = None,
        cwd: str | os.PathLike[str] | None = None, env: Mapping[str, str] | None = None, timeout_s: float | None = None,
    ) -> Execution:
        """Starts a command in a key's running backend: see `holdfast.Client.start_exec`."""
        cancel = Cancellation()
        client = self._client.cancelled_by(cancel)
        started = await _in_thread(
            lambda: client.start_exec(name, command, namespace=namespace, stdin=stdin, terminal=terminal, cwd=cwd, env=env, timeout_s=timeout_s),
            cancel,
            ThreadedExecution.close,
        )
        return Execution(started)

    async def _call(
        self, work: Callable[[threaded.Client], T], undo: Callable[[T], None] = lambda _: None
    ) -> T:
        cancel = Cancellation()
        client = self._client.cancelled_by(cancel)
        return await _in_thread(lambda: work(client), cancel, undo)

    def _stream(self, items: Callable[[threaded.Client], Iterator[T]]) -> AsyncIterator[T]:
        cancel = Cancellation()
        return _iterate(items(self._client.cancelled_by(cancel)), cancel)
