"""Socket operations that also work in a busy program, and under eventlet and gevent.

While a program holds the GIL or blocks its hub, a timeout can pass although the other side has long
responded. So a timeout counts only if the socket still has nothing to show.
"""

from __future__ import annotations

import http.client
import io
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")
Use = Callable[[socket.socket], None]


def is_readable(connection: socket.socket, within_s: float) -> bool:
    """Whether bytes, the end of the connection or an error arrive in time."""
    # eventlet removes `poll`. Without eventlet, `select` fails for descriptors above 1023.
    if not hasattr(select, "poll"):
        return bool(select.select([connection], [], [], within_s)[0])
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(within_s * 1000))


def receive(connection: socket.socket, operation: Callable[[], T]) -> T:
    """Runs an operation that waits for bytes, and repeats it after a timeout if some have arrived."""
    while True:
        try:
            return operation()
        except TimeoutError as error:
            # A timeout with a number is the kernel's, and has ended the connection.
            if error.errno is not None or not is_readable(connection, 0):
                raise


def open_connection(address: str, port: int, timeout_s: float, use: Use = lambda _: None) -> socket.socket:
    """Connects to an IP address. `use` gets the socket first, so that another thread can end the wait."""
    # Only the resolver understands the zone of a link-local address.
    target = socket.getaddrinfo(address, port)[0][4] if "%" in address else (address, port)
    connection = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        use(connection)
        connection.settimeout(timeout_s)
        connection.connect(target)
    except BaseException as error:
        if not (isinstance(error, TimeoutError) and _is_connected(connection)):
            connection.close()
            raise
    return connection


def _is_connected(connection: socket.socket) -> bool:
    try:
        connection.getpeername()
    except OSError:
        return False
    return True


def shut_down(connection: socket.socket) -> None:
    """Wakes whatever waits for a connection, which may be closed already."""
    with suppress(OSError):
        if isinstance(connection, socket.SocketType):
            # Not the method of an encrypted socket, which must not be called while another thread reads.
            socket.SocketType.shutdown(connection, socket.SHUT_RDWR)
        else:
            connection.shutdown(socket.SHUT_RDWR)  # eventlet's wrapper of a plain socket.


class _SocketReader(io.RawIOBase):
    """Reads by `receive`. The standard file of a socket refuses every read after a timeout."""

    def __init__(self, connection: socket.socket, file: io.IOBase) -> None:
        self._connection = connection
        # The standard file keeps the descriptor open after `http.client` has closed the socket.
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return receive(self._connection, lambda: self._connection.recv_into(buffer))

    def close(self) -> None:
        super().close()
        self._file.close()


class BusyProofResponse(http.client.HTTPResponse):
    """A response that is read by `receive`."""

    def __init__(self, sock: socket.socket, debuglevel: int = 0, method: str | None = None) -> None:
        super().__init__(sock, debuglevel, method)
        self.fp = io.BufferedReader(_SocketReader(sock, self.fp))
