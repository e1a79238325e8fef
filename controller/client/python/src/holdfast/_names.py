"""Connects by name with the last good addresses, so that a slow or failed name server does not cost a lease."""

from __future__ import annotations

import ipaddress
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from ._process import reset_after_fork
from ._sockets import Use, open_connection

#: How long after its start a lookup is waited for if the name has addresses, in seconds. With a healthy name server, a connection
#: therefore never goes to an old address.
GRACE_S = 0.1
#: Shortest time between two lookups of a name that no connection needs yet, in seconds.
LOOK_AHEAD_EVERY_S = 30.0
#: Time between two checks for cancellation while a name has no addresses, in seconds.
POLL_S = 0.05
#: Most names that are remembered, and so most threads.
NAMES_MAX = 256


class _Name:
    """The last good addresses of a name, and its latest lookup."""

    def __init__(self) -> None:
        self.addresses: list[str] = []
        self.error = "the name server has not responded yet"
        self.began_s = time.monotonic()
        self.ended = threading.Event()
        self.ended.set()

    def look_up(self, host: str) -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            self.addresses = [str(address[0]) for *_, address in found] or self.addresses
            self.error = "it has no address"
        except (OSError, UnicodeError) as error:
            self.error = str(error)
        finally:
            self.ended.set()


class Names:
    """Each name has at most one lookup at a time, on a daemon thread, and keeps its result even if the caller has given up."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._names: dict[str, _Name] = {}
        reset_after_fork(self)

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        for name in self._names.values():
            name.ended = threading.Event()
            name.ended.set()

    def look_ahead(self, host: str) -> None:
        """Looks up a name in the background, unless that was done lately."""
        name = self._names.get(host)
        if not _is_address(host) and (name is None or time.monotonic() - name.began_s >= LOOK_AHEAD_EVERY_S):
            with suppress(OSError):
                self._refresh(host, is_needed=False)

    def resolve(self, host: str, wait_s: float, check: Callable[[], None]) -> list[str]:
        """The addresses of a host. Without any it waits up to `wait_s` for the lookup, and calls `check`, which may raise."""
        if _is_address(host):
            return [host]
        name, end_s = self._refresh(host, is_needed=True), time.monotonic() + wait_s
        ended = name.ended
        ended.wait(max(0.0, name.began_s + GRACE_S - time.monotonic()))
        while not name.addresses and not ended.wait(POLL_S) and time.monotonic() < end_s:
            check()
        if not name.addresses:
            raise OSError(f"the name {host} cannot be resolved: {name.error}")
        return name.addresses

    def _refresh(self, host: str, is_needed: bool) -> _Name:
        with self._lock:
            if host not in self._names and len(self._names) >= NAMES_MAX:
                idle = [(name.began_s, other) for other, name in self._names.items() if name.ended.is_set()]
                if not idle:
                    raise OSError(f"the name {host} cannot be resolved: {NAMES_MAX} other lookups are running")
                del self._names[min(idle)[1]]
            name = self._names.setdefault(host, _Name())
            if not name.ended.is_set():
                return name
            name.began_s, name.ended = time.monotonic(), threading.Event()
        try:
            threading.Thread(target=name.look_up, args=(host,), name="holdfast lookup", daemon=True).start()
        except RuntimeError:
            # From Python 3.12 on, no thread can be started in an `atexit` handler.
            if is_needed and not name.addresses:
                name.look_up(host)
            else:
                name.ended.set()
        return name

    def connect(
        self, host: str, port: int, timeout_s: float, lookup_s: float, check: Callable[[], None], use: Use
    ) -> socket.socket:
        """Tries the addresses in turn, each for `timeout_s`. See `resolve` and `open_connection` for the rest."""
        *first, last = self.resolve(host, lookup_s, check)
        for address in first:
            with suppress(OSError):
                return open_connection(address, port, timeout_s, use)
            check()
        return open_connection(last, port, timeout_s, use)


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


#: Shared by all clients of this process.
NAMES = Names()
