"""Splits a stream's bytes into lines. No IO in here."""

from __future__ import annotations


class Lines:
    """Scans each chunk once, so a long line that arrives in small chunks costs no more than its length."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        #: The bytes after the last newline.
        self.rest = bytearray()

    def push(self, chunk: bytes) -> list[bytes]:
        """Returns the lines that `chunk` completes. Raises `ValueError` for a line over the limit."""
        *lines, tail = chunk.split(b"\n")
        if lines:
            lines[0] = bytes(self.rest) + lines[0]
            self.rest.clear()
        self.rest += tail
        if max(map(len, [*lines, self.rest])) > self._bytes_max:
            raise ValueError(f"a line is longer than {self._bytes_max} bytes")
        return lines
