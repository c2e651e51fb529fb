"""The daemon's answers about cluster keys."""

from __future__ import annotations

from typing import Any


def entry(fingerprint: str, state: str, **changes: Any) -> dict[str, Any]:
    """Return a key for an answer to /keys. All members have it."""
    values = {
        "fingerprint": fingerprint,
        "state": state,
        "epoch": None,
        "seconds_left": None,
        "without": [],
        "unknown": [],
        "not_using": [],
    }
    return values | changes


def answer(*keys: dict[str, Any], go: tuple[str, ...] = (), size: int = 3) -> dict[str, Any]:
    """Return a whole answer to /keys."""
    return {"size": size, "go_nodes": list(go), "failed": [], "keys": list(keys)}
