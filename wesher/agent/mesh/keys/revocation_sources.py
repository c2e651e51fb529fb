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

    The address must be one that the member itself names, inside its envelope. The dialled address alone proves nothing.
    An attacker could listen at an address of their own, and forward each connection to another member. All sources
    would in time have the attacker's address, and the attacker could then cut them all off at once."""
    certificate = read_chain(event.chain)
    if certificate is None or certificate.token is not None:  # a token has admitted the member, not an owner
        return None
    entry = event.first_entry  # in which the member describes itself
    if entry is None or entry.name != certificate.name:
        return None

    advertised = make_endpoint(entry.addr, entry.port)
    meta = decode_or_none(entry.meta)
    is_hidden = advertised.ip == certificate.address  # a hidden member advertises its overlay address
    if meta is None or is_hidden or not advertised.port:
        return None

    # If the member has answered at another of its addresses, keep that one.
    other_endpoints = [Endpoint(ip, entry.port) for ip in (meta.local_addr, meta.alternate_addr) if ip is not None]
    for endpoint in other_endpoints:
        if endpoint == event.dialled:
            return RevocationSource(certificate.public_key, endpoint)
    return RevocationSource(certificate.public_key, advertised)


@dataclass(slots=True)
class _Slot:
    """The addresses of one member. They differ if it has moved, until the former one has proved dead."""

    proven: Endpoint  # stays for as long as the member answers there
    latest: Endpoint  # from the member's last answer
    is_visit_open: bool = False  # the last visit to `proven` has had no answer
    missed_visits: int = 0

    @property
    def endpoints(self) -> list[Endpoint]:
        if self.latest == self.proven:
            return [self.proven]
        return [self.proven, self.latest]

    def record_answer(self, endpoint: Endpoint) -> None:
        """Record an answer at `endpoint`, which replaces `proven` once that has missed MAX_MISSED_VISITS visits."""
        self.latest = endpoint
        if self.is_visit_open:
            self.missed_visits += 1
        self.is_visit_open = False

        if endpoint == self.proven or self.missed_visits >= MAX_MISSED_VISITS:
            self.proven = endpoint
            self.missed_visits = 0


class RevocationSources:
    """The sources of the members that have answered last, starting with the `saved` ones."""

    def __init__(self, saved: Iterable[RevocationSource] = ()) -> None:
        self._slots: dict[bytes, _Slot] = {}  # the latest answer comes last
        self._visit_queue: list[bytes] = []  # the next to visit comes first
        for source in saved:
            self.record_answer(source)

    @property
    def sources(self) -> tuple[RevocationSource, ...]:
        sources = []
        for key, slot in self._slots.items():
            for endpoint in slot.endpoints:
                sources.append(RevocationSource(key, endpoint))
        return tuple(sources)

    def record_answer(self, source: RevocationSource) -> bool:
        """Record that a member has answered a push/pull. Return whether the caller should save the sources at once,
        because the member is new or its endpoints have changed."""
        key, endpoint = source
        slot = self._slots.pop(key, None)  # put back below, which keeps `_slots` in the order of the last answers
        if slot is None:
            former_endpoints = []  # a new member had none
            slot = _Slot(proven=endpoint, latest=endpoint)
            self._visit_queue.append(key)
        else:
            former_endpoints = slot.endpoints
        self._slots[key] = slot
        slot.record_answer(endpoint)

        if len(self._slots) > MAX_SOURCES:
            oldest_key = next(iter(self._slots))
            self.remove([oldest_key])
            return False  # in a large mesh, nearly every push/pull displaces a member, which is too often to save
        return slot.endpoints != former_endpoints

    def record_knock(self, source: RevocationSource) -> None:
        """Record that a knock (swim/door.py) was answered with this member's certificate. Anybody can present that, so
        it only keeps an address on the list, and never adds one."""
        slot = self._slots.get(source.public_key)
        if slot is not None and slot.proven == source.endpoint:
            slot.is_visit_open = False
            slot.missed_visits = 0

    def remove(self, keys: Collection[bytes]) -> None:
        self._slots = {key: slot for key, slot in self._slots.items() if key not in keys}
        self._visit_queue = [key for key in self._visit_queue if key not in keys]

    def take_next(self, visits: int = 1) -> list[Endpoint]:
        """Return the addresses of the members that are next in turn for this many visits, each member once, and move
        those to the queue's end."""
        count = visits * SOURCES_PER_VISIT
        due_keys = self._visit_queue[:count]
        self._visit_queue = self._visit_queue[count:] + due_keys

        endpoints = []
        for key in due_keys:
            slot = self._slots[key]
            slot.is_visit_open = True
            endpoints += slot.endpoints
        return endpoints
