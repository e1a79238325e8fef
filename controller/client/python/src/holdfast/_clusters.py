"""Decides which cluster a client belongs to. No IO, clock or threads in here.

Addresses are reused, and fencing tokens compare only within one cluster. So requests name their cluster, and
a client does not follow whatever responds at an address that it knows.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

#: How long only another cluster must have responded before calls fail, in seconds.
REPLACED_AFTER_S = 2.0


@dataclass(eq=False)
class Cluster:
    """A cluster, compared by identity. Leases and watches keep theirs when the client moves to a restore."""

    #: None until a response has named it. A gateway may remove the header.
    id: str | None = None

    def accepts(self, status: int, named: str | None) -> bool:
        """Whether a response with this status and cluster id is its own. The first id becomes its id."""
        if named is None:
            return True
        if status == 421:
            return False
        self.id = self.id or named
        return self.id == named


class Absence:
    """What a client has seen since the last response of its own cluster."""

    def __init__(self) -> None:
        self._failed: set[str] = set()
        self._first_foreign_s: float | None = None

    def failed(self, url: str) -> None:
        """Records that no controller has responded at `url`."""
        self._failed.add(url)

    def foreign(self, url: str, now_s: float) -> None:
        """Records that another cluster has responded at `url`."""
        self._failed.add(url)
        if self._first_foreign_s is None:
            self._first_foreign_s = now_s

    def is_replaced(self, known: Collection[str], now_s: float) -> bool:
        """Whether another cluster has been responding, and the client's own has none of the `known` URLs."""
        return (
            self._first_foreign_s is not None
            and now_s - self._first_foreign_s >= REPLACED_AFTER_S
            and self._failed.issuperset(known)
        )
