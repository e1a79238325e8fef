"""Reads who holds a key from the responses that say so. No IO in here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .types import Holder, KeyEvent


def holder_of_key(key: Mapping[str, Any]) -> Holder | None:
    """Returns the holder in a key's JSON. Controllers show an expired key until they have removed it."""
    if key["expires_in_ms"] <= 0:
        return None
    return Holder(int(key["token"]), key.get("holder"), key.get("backend") or None, key.get("tag") or "")


def holder_in_page(name: str, page: Mapping[str, Any]) -> Holder | None:
    """Returns the holder of `name` in the first page of a listing with that prefix."""
    return next((holder_of_key(key) for key in page["keys"] if key["name"] == name), None)


def holder_after(event: KeyEvent, before: Holder | None) -> Holder | None:
    """Returns the holder of the event's key after the event."""
    if event.kind == "acquired":
        return Holder(event.token, event.holder, event.backend or None, event.tag or "")
    return None if event.kind in ("released", "expired") else before
