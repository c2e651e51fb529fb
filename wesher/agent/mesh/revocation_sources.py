"""Revocation sources: addresses at which public members have answered this node, and which it keeps polling.

A laptop that slept through a revocation still regards the revoked node as a member. That node can tell it to forget all
the others, or that they have moved to addresses that never answer, and encryption is no defence against a member that
lies. So each node keeps a list that gossip cannot change, and visits two of its entries every 15 s, which covers all
sixteen in two minutes.

Only a completed push/pull adds an entry, and each WireGuard key gets at most one, so a stolen node occupies a single
slot. Token-admitted nodes get none, because whoever holds a token can create any number of keys.

Each address comes from the member itself, but a stolen node that hasn't been revoked yet can mislead that member with a
false address report. A member that has moved is therefore visited at both addresses until the old one has proved dead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from wesher.agent.swim.event import PushPullFinished
from wesher.common.admission.statements import read_chain
from wesher.common.metadata.node import decode_or_none
from wesher.common.state.saved_state import RevocationSource
from wesher.common.wire.endpoint import Endpoint, make_endpoint

MAX_SOURCES: Final = 16
VISIT_INTERVAL_S: Final = 15.0
SOURCES_PER_VISIT: Final = 2

MAX_MISSED_VISITS: Final = 3
"""Visits in a row at which a member's former address may be silent. One counts only if the member then answers at its
new address, so that being offline doesn't."""


def find_revocation_source(event: PushPullFinished) -> RevocationSource | None:
    """Return the source for the member that has answered a push/pull, if an owner has signed it and it isn't hidden.

    Only the member's own word, inside its envelope, says where it is. The dialled address alone proves nothing, because
    an attacker can forward connections from their own address to every member, and stop once they hold every slot."""
    certificate, own, dialled = read_chain(event.chain), event.first_entry, event.dialled
    if certificate is None or certificate.token is not None or own is None or own.name != certificate.name:
        return None
    advertised, meta = make_endpoint(own.addr, own.port), decode_or_none(own.meta)
    if meta is None or advertised.ip == certificate.address or not advertised.port:
        return None
    others = [Endpoint(ip, own.port) for ip in (meta.local_addr, meta.alternate_addr) if ip is not None]
    return RevocationSource(certificate.public_key, next((one for one in others if one == dialled), advertised))


@dataclass(slots=True)
class _Slot:
    """The addresses of one member."""

    proven: Endpoint
    latest: Endpoint
    is_visit_open: bool = False  # the last visit to `proven` has had no answer
    missed_visits: int = 0

    @property
    def endpoints(self) -> list[Endpoint]:
        return [*dict.fromkeys((self.proven, self.latest))]


class RevocationSources:
    """The sources of the members that have answered last, starting with the `saved` ones."""

    def __init__(self, saved: Iterable[RevocationSource] = ()) -> None:
        self._slots: dict[bytes, _Slot] = {}  # the latest answer comes last
        self._queue: list[bytes] = []  # the next to visit comes first
        for source in saved:
            self.record_answer(source)

    @property
    def sources(self) -> tuple[RevocationSource, ...]:
        return tuple(
            RevocationSource(key, endpoint) for key, slot in self._slots.items() for endpoint in slot.endpoints
        )

    def record_answer(self, source: RevocationSource) -> bool:
        """Record an answered push/pull, and return whether the list is worth saving at once. Replacing one member with
        another is not: in a large mesh, nearly every push/pull does that."""
        key, endpoint = source
        slot = self._slots.pop(key, None)
        former = None if slot is None else slot.endpoints
        if slot is None:
            slot = _Slot(endpoint, endpoint)
            self._queue.append(key)
        self._slots[key] = slot
        slot.latest = endpoint
        slot.missed_visits += slot.is_visit_open
        slot.is_visit_open = False
        if endpoint == slot.proven or slot.missed_visits >= MAX_MISSED_VISITS:
            slot.proven, slot.missed_visits = endpoint, 0
        if len(self._slots) > MAX_SOURCES:
            self.remove([next(iter(self._slots))])
            return False
        return former != slot.endpoints

    def record_knock(self, source: RevocationSource) -> None:
        """Record that a knock was answered with this member's certificate. Anybody can, so it only keeps an address."""
        slot = self._slots.get(source.public_key)
        if slot is not None and slot.proven == source.endpoint:
            slot.is_visit_open, slot.missed_visits = False, 0

    def remove(self, keys: Collection[bytes]) -> None:
        self._slots = {key: slot for key, slot in self._slots.items() if key not in keys}
        self._queue = [key for key in self._queue if key not in keys]

    def take_next(self) -> list[Endpoint]:
        """Return the sources that are next in turn."""
        due = self._queue[:SOURCES_PER_VISIT]
        self._queue = self._queue[SOURCES_PER_VISIT:] + due
        for key in due:
            self._slots[key].is_visit_open = True
        return [endpoint for key in due for endpoint in self._slots[key].endpoints]
