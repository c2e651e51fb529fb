"""Change a policy for a test, and get its verdicts."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import fields, replace
from typing import Any

from privhelper.options import Pinned
from privhelper.protocol import Peer
from privhelper.rules import Verdicts
from wesher.mesh.peer_selection import Policy


def changed(policy: Policy, **others: Any) -> Policy:
    """Return `policy` with other values. Their names are fields of `Policy` or of `Pinned`."""
    pinned = {field.name for field in fields(Pinned)} & others.keys()
    inner = replace(policy.pinned, **{name: others.pop(name) for name in pinned})
    return replace(policy, pinned=inner, **others)


def judge(
    policy: Policy, wanted: Sequence[Peer], in_force: Collection[bytes], taken_names: Collection[str] | None
) -> list[Verdicts]:
    """Return both verdicts of `policy` on each wanted peer, if the hosts file already has `taken_names`."""
    return replace(policy, taken_names=taken_names).judge(wanted, in_force)
