"""A key that this program holds itself, without a drone."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from types import TracebackType
from typing import Any, Self

from ._deadlines import Deadlines, Holding, Lost, boot_s
from ._process import reset_after_fork
from ._retries import renewal_overdue_s, renewal_pause_s
from ._transport import Call, Cancellation, Transport
from .errors import Cancelled, HoldfastError, LeaseLost, Refused

#: Longest sleep without a look at the clock, in seconds: timers stand still while the machine is suspended, and leases do not.
SLEEP_S_MAX = 1.0
#: Longest time that the end of a `with` block waits until the key is released, in seconds.
RELEASE_S_MAX = 5.0

_log = logging.getLogger("holdfast")


class Lease:
    """A key that this program holds. Threads of its own renew it and watch its deadline, until it is released or lost.

    No one else gets the key before `left_s` is over, unless this process is stopped for longer than that or its machine sleeps.
    So hand `token` to whatever the work writes to, and let that refuse tokens smaller than the largest it has seen.

    A `with` block releases the key at its end. If the key was lost by then, the block raises `LeaseLost`.

    The key belongs to the process that acquired it. In a forked child the lease is not `held`, and releases nothing.
    """

    def __init__(self, transport: Transport, key: dict[str, str], token: int, deadlines: Deadlines) -> None:
        #: Fencing token: larger than that of every earlier holder.
        self.token = token
        #: Set once the key is lost or released. Event and `held` agree, but only `held` looks at the clock.
        self.lost = threading.Event()
        self._transport = transport
        self._body: dict[str, Any] = {**key, "token": token}
        self._holding = Holding(deadlines)
        self._changed = threading.Condition()
        self._released = Cancellation()
        self._on_lost: Callable[[], None] = lambda: None
        self._is_inherited = False
        reset_after_fork(self)
        for work in (self._renew, self._watch):
            threading.Thread(target=work, name=f"holdfast {key['name']}", daemon=True).start()

    @property
    def held(self) -> bool:
        """Whether the key is still held. Once it is not, it never is again."""
        return self.why_lost is None and not self._holding.is_released

    @property
    def why_lost(self) -> Lost | None:
        """Why the key is lost; none while it is held."""
        with self._changed:
            return self._holding.lost(boot_s())

    @property
    def left_s(self) -> float:
        """Seconds until no work that relies on the key may run. It grows with each renewal."""
        with self._changed:
            return self._holding.left_s(boot_s())

    def check(self) -> None:
        """Raises `LeaseLost` if the key is not held any more. Call it before each step that relies on the key."""
        if not self.held:
            raise self.loss()

    def loss(self) -> LeaseLost:
        """The error that says why the key is lost."""
        why = self.why_lost
        if self._is_inherited:
            return LeaseLost(f"the key {self._body['name']!r} belongs to the process from which this one was forked")
        return LeaseLost(f"the key {self._body['name']!r} is lost: {why.value if why else 'it was released'}")

    def call_when_lost(self, callback: Callable[[], None]) -> None:
        """Calls `callback` in a thread of the lease when the key is lost; at once if it is lost already."""
        with self._changed:
            self._on_lost = callback
            if not self.lost.is_set():
                return
        callback()

    def release(self) -> bool:
        """Frees the key. Returns whether it was held until now."""
        self._stop()
        if self._is_inherited:
            return False
        return self._transport.run(self._release_call(), Cancellation(), 30.0).read(lambda done: bool(done["updated"]))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self.close()
        if self.why_lost is not None and kind is None:
            raise self.loss()

    def close(self, within_s: float = RELEASE_S_MAX) -> None:
        """Frees the key if that succeeds within `within_s`. If not, it is free when it expires."""
        was_held = self.held
        self._stop()
        if not was_held:
            return
        try:
            self._transport.run_within(self._release_call(), within_s)
        except HoldfastError as error:
            _log.warning("the key %r was not released and is held until it expires: %s", self._body["name"], error)

    def _stop(self) -> None:
        self._released.cancel()
        with self._changed:
            self._holding.released(boot_s())
            self.lost.set()
            self._changed.notify_all()

    def _after_fork(self) -> None:
        self._is_inherited = True
        self._holding.is_released = True
        self._changed = threading.Condition()
        # In place: the program may have a reference to the event.
        threading.Event.__init__(self.lost)
        self.lost.set()

    def _release_call(self) -> Call:
        return Call("POST", ("ctrl", "key", "release"), body=self._body)

    def _watch(self) -> None:
        """Signals the loss at the deadline, whatever the renewal is waiting for."""
        with self._changed:
            while (why := self._holding.lost(boot_s())) is None:
                self._changed.wait(min(SLEEP_S_MAX, max(0.0, self._holding.deadlines.soft_at_s - boot_s())))
                try:
                    self._released.check()
                except Cancelled:
                    return
            self.lost.set()
            callback = self._on_lost
        _log.warning("the key %r is lost: %s", self._body["name"], why.value)
        callback()

    def _renew(self) -> None:
        try:
            while self.held:
                if (due_in_s := self._holding.deadlines.renew_at_s - boot_s()) > 0:
                    self._released.sleep(min(SLEEP_S_MAX, due_in_s))
                else:
                    self._renew_once()
        except Cancelled:
            pass  # It is released.

    def _renew_once(self) -> None:
        """Asks one controller after the other. An overdue attempt stays in flight, since the whole cluster may be slow."""
        asked: set[str] = set()
        in_flight: set[Cancellation] = set()
        ended: SimpleQueue[tuple[Cancellation, Deadlines | HoldfastError]] = SimpleQueue()

        def ask(url: str, attempt_s: float, cancel: Cancellation) -> None:
            call = Call("POST", ("ctrl", "key", "renew"), body=self._body, attempt_s=attempt_s)
            from_now = partial(Deadlines.of, boot_s())
            try:
                ended.put((cancel, self._transport.once(call, url, cancel).read(from_now)))
            except HoldfastError as error:
                ended.put((cancel, error))

        try:
            while self.held and (left_s := self._holding.deadlines.soft_at_s - boot_s()) > 0:
                url, cancel = self._transport.next_in_turn(asked), Cancellation()
                # Only one attempt waits as long as the lease allows, so that they do not pile up during an outage.
                attempt_s = Call.attempt_s if in_flight else left_s
                in_flight.add(cancel)
                try:
                    threading.Thread(target=ask, args=(url, attempt_s, cancel), name="holdfast renewal", daemon=True).start()
                except RuntimeError:
                    # No thread can be started, as in an `atexit` handler. A third of the time leaves enough for the others.
                    ask(url, min(Call.attempt_s, left_s / 3), cancel)
                try:
                    cancel, result = ended.get(timeout=renewal_overdue_s(left_s))
                except Empty:
                    self._transport.avoid(url)
                    continue
                in_flight.remove(cancel)
                with self._changed:
                    if isinstance(result, Deadlines):
                        self._holding.renewed(result, boot_s())
                        return
                    if isinstance(result, Refused) and result.code == "NotHolder":
                        self._holding.refused()
                        self._changed.notify_all()
                        return
                _log.info("the key %r was not renewed, %.1f s left: %s", self._body["name"], left_s, result)
                self._released.sleep(renewal_pause_s(left_s))
        finally:
            for cancel in in_flight:
                cancel.cancel()
