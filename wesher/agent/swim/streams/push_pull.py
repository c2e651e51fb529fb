"""Push/pulls: both sides send all members that they know, and then merge what they got (protocol 4.2, 4.3).

In a quiet mesh both lists are the same, so a regular push/pull with a hidden node at either end is *brief*. The request
has a digest in place of the members, and the answer has a digest and the sender's own entry. The rest of the user state
is as usual. If the digests differ, a full push/pull follows at once.

In a mesh with an owner, every regular request also has digests in place of the revocations. If those differ, the answer
has the responder's revocations, and a full push/pull with the requester's follows at once. A join always has them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from wesher.agent.swim.member import Identity, Member
from wesher.common.wire.codec import encode
from wesher.common.wire.limits import DIGEST_SIZE
from wesher.common.wire.messages import Alive, Dead, NodeState, PushNodeState, PushPull, Suspect


def make_push_pull(members: Iterable[Member], *, join: bool, user_state: bytes) -> PushPull:
    return PushPull(join, tuple(member.as_push_pull_entry() for member in members), user_state)


def hash_members(members: Iterable[Member]) -> bytes:
    """Return a digest of everything that a push/pull says about the members, whatever their order."""
    listed = make_push_pull(sorted(members, key=lambda member: member.name), join=False, user_state=b"")
    return hashlib.blake2b(encode(listed), digest_size=DIGEST_SIZE).digest()


def make_gossip_message(entry: PushNodeState, me: Identity) -> Alive | Suspect | Dead | None:
    """Return the gossip message for an entry, or None if its protocol version is incompatible. A death becomes a
    suspicion, so that the member can refute it, while a leave stays a leave, because the member announced it itself."""
    if not is_protocol_compatible(entry.vsn, me.vsn):
        return None
    match entry.state:
        case NodeState.ALIVE:
            port = entry.port or me.port
            return Alive(entry.incarnation, entry.name, entry.addr, port, entry.meta, entry.vsn)
        case NodeState.SUSPECT | NodeState.DEAD:
            return Suspect(entry.incarnation, entry.name, me.name)
        case NodeState.LEFT:
            return Dead(entry.incarnation, entry.name, entry.name)


def is_protocol_compatible(vsn: bytes, ours: bytes) -> bool:
    """Return whether each side supports the other's current versions. Both have the form of `VSN` in limits.py."""
    return _supports_current_versions(vsn, ours) and _supports_current_versions(ours, vsn)


def _supports_current_versions(vsn: bytes, other: bytes) -> bool:
    """Return whether the protocol and application versions that `other` uses are within the ranges of `vsn`."""
    protocol_min, protocol_max, _, application_min, application_max, _ = vsn
    _, _, protocol, _, _, application = other
    return protocol_min <= protocol <= protocol_max and application_min <= application <= application_max
