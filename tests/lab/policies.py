"""Change a policy for a test."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

from wesher.agent.mesh.peers.peer_selection import Policy
from wesher.warden.options import Pinned


def changed(policy: Policy, **others: Any) -> Policy:
    """Return `policy` with other values. Their names are fields of `Policy` or of `Pinned`."""
    pinned = {field.name for field in fields(Pinned)} & others.keys()
    inner = replace(policy.pinned, **{name: others.pop(name) for name in pinned})
    return replace(policy, pinned=inner, **others)
