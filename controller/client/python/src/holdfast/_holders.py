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


def ttl_in_page(holder: Holder | None, page: Mapping[str, Any]) -> float | None:
    """Returns the ttl of `holder` in seconds, if the page lists it."""
    keys = (key for key in page["keys"] if holder and key["token"] == holder.token and key.get("ttl_ms"))
    return next((float(key["ttl_ms"]) / 1000 for key in keys), None)


def holder_after(event: KeyEvent, before: Holder | None) -> Holder | None:
    """Returns the holder of the event's key after the event."""
    if event.kind == "acquired":
        return Holder(event.token, event.holder, event.backend or None, event.tag or "")
    return None if event.kind in ("released", "expired") else before
