"""A key that this program holds itself, without a drone."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Self

from ._deadlines import Deadlines, Holding, Lost, boot_s
from ._keeper import Keeper
from ._process import reset_after_fork
from ._releases import release_call
from ._rounds import HeldLock
from ._transport import Cancellation, Transport
from ._waiting import is_rejected
from .errors import HoldfastError, LeaseLost

#: Longest time that the end of a `with` block waits until the key is released, in seconds.
RELEASE_S_MAX = 5.0

_log = logging.getLogger("holdfast")


class Lease:
    """A key that this program holds. Its client renews it in the background, until it is released or lost.

    No one else gets the key before `left_s` is over, unless this process is stopped for longer than that or its machine sleeps.
    So hand `token` to whatever the work writes to, and let that refuse tokens smaller than the largest it has seen.

    A `with` block releases the key at its end. If the key was lost by then, the block raises `LeaseLost`.
    A lost key is given back in the background, once the block has ended and `left_s` is over.

    The key belongs to the process that acquired it. In a forked child the lease is not `held`, and releases nothing.
    """

    def __init__(
        self,
        transport: Transport,
        key: dict[str, str],
        token: int,
        deadlines: Deadlines,
        keeper: Keeper | None = None,
    ) -> None:
        #: Fencing token: larger than that of every earlier holder.
        self.token = token
        #: Set once the key is lost or released. Event and `held` agree, but only `held` looks at the clock.
        self.lost = threading.Event()
        self._transport = transport
        self._keeper = keeper or Keeper(transport)
        self._holding = Holding(deadlines)
        self._on_lost: Callable[[], None] | None = None
        self._is_inherited = False
        lock = HeldLock(key["name"], key.get("namespace", ""), token, self._holding, self._signal_loss)
        self._body = lock.body()
        #: None once the program has given the key up.
        self._lock: HeldLock | None = lock
        reset_after_fork(self)
        self._keeper.add(lock)

    @property
    def held(self) -> bool:
        """Whether the key is still held. Once it is not, it never is again."""
        return self.why_lost is None and not self._holding.is_released

    @property
    def why_lost(self) -> Lost | None:
        """Why the key is lost; none while it is held."""
        with self._keeper.changed:
            return self._holding.lost(boot_s())

    @property
    def left_s(self) -> float:
        """Seconds until no work that relies on the key may run. It grows with each renewal."""
        with self._keeper.changed:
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
        """Calls `callback` in a thread of its own when the key is lost; at once if it is lost already."""
        with self._keeper.changed:
            self._on_lost = callback
            if not self.lost.is_set():
                return
        callback()

    def release(self) -> bool:
        """Frees the key, even a lost one, so the work must have stopped. Returns whether it was still held.

        If it raises because the cluster is unavailable, the client goes on trying in the background.
        """
        self._stop()
        if self._is_inherited:
            return False
        try:
            answer = self._transport.run(release_call(self._body), Cancellation(), 30.0)
        except HoldfastError as error:
            self._retry_release(error)
            raise
        return answer.read(lambda done: bool(done["updated"]))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self.close()
        if self.why_lost is not None and kind is None:
            raise self.loss()

    def close(self, within_s: float = RELEASE_S_MAX) -> None:
        """Frees the key as the end of a `with` block does. After `within_s` it goes on in the background."""
        if not self._stop():
            return
        if self.why_lost is Lost.DEADLINE:
            # Work that the block has started may rely on the key until the hard deadline.
            self._keeper.releases.add(self._body, self._holding.deadlines.hard_at_s)
        elif self.why_lost is None:
            try:
                self._transport.run_within(release_call(self._body), within_s)
            except HoldfastError as error:
                _log.warning("the key %r is not released yet: %s", self._body["name"], error)
                self._retry_release(error)

    def _retry_release(self, error: HoldfastError) -> None:
        if not is_rejected(error):
            self._keeper.releases.add(self._body)

    def _stop(self) -> bool:
        """Ends the renewals. Returns False if the key was given up before, or is inherited."""
        with self._keeper.changed:
            if (lock := self._lock) is None:
                return False
            self._lock = None
            self._keeper.remove(lock)
            self._holding.released(boot_s())
            self.lost.set()
            return True

    def _after_fork(self) -> None:
        self._is_inherited = True
        self._holding.is_released = True
        self._lock = None
        # In place: the program may have a reference to the event.
        threading.Event.__init__(self.lost)
        self.lost.set()

    def _signal_loss(self) -> Callable[[], None] | None:
        self.lost.set()
        return self._on_lost
