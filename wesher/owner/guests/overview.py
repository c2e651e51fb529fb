"""The guests in `status`: those in the file, and any others that a node serves."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from wesher.common.config.expiry import format_expiry
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Colour, Span, format_duration
from wesher.owner.guests.changes import ServingPlan

HEADINGS: Final = ("GUEST", "VIA", "ADDRESS", "HANDSHAKE", "FILE", "EXPIRES")


class GuestReport(NamedTuple):
    """The fields are those of --json (docs/reference/json.md)."""

    name: str
    via: str
    address: str | None
    last_handshake_s: int | None
    file: str
    not_seen_s: int | None = None  # without a last handshake, how far back its node remembers
    expires: str | None = None
    expired: bool | None = None  # None unless its node serves it

    @property
    def row(self) -> tuple[object, ...]:
        if self.last_handshake_s is not None:
            age = f"{format_duration(self.last_handshake_s)} ago"
        elif self.not_seen_s is not None:
            age = describe_absence(self.not_seen_s)
        else:
            age = "-"
        file = Span(self.file, None if self.file == "matches" else Colour.DOUBTFUL)
        return self.name, self.via, self.address or "", age, file, self._describe_expiry()

    def _describe_expiry(self) -> Span:
        if self.expired is None:
            return Span("")
        if self.expired:
            return Span("expired", Colour.DOUBTFUL)
        return Span(self.expires or "never")


def describe_absence(link_age_s: int) -> str:
    """Return what is known of a guest without a handshake, since its node forgets them all when it reboots."""
    since = time.gmtime(max(0, time.time() - link_age_s))
    return time.strftime("not seen since %Y-%m-%d %H:%M UTC", since)


def list_guest_reports(file: MeshFile, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[GuestReport]:
    """Return the guests that match the `patterns`, or whose serving nodes do."""
    retired = {key for own in facts.values() for key in own.retired.keys}
    reports = [one for own in facts.values() for one in _list_served(ServingPlan.of(file, own), retired)]
    served = {(one.name, one.via) for one in reports}
    for name, entry in file.inventory.guests.items():
        if (name, entry.via) not in served:
            verdict = "not applied" if entry.via in facts else "unknown"
            reports.append(GuestReport(name, entry.via, str(entry.address), None, verdict))
    revoked = {name for name, entry in file.inventory.guests.items() if entry.public_key in retired}
    reports = [one._replace(file="revoked") if one.name in revoked else one for one in reports]
    chosen = (one for one in reports if matches(patterns, one.name) or matches(patterns, one.via))
    return sorted(chosen, key=lambda one: one.name)


def _list_served(plan: ServingPlan, retired: Collection[bytes]) -> Iterator[GuestReport]:
    changing = {one.guest for one in plan.list_changes()}
    for guest in plan.facts.guests:
        if guest.public_key in retired:
            verdict = "revoked"
        elif not guest.is_from_file:
            verdict = "added by hand"
        elif guest.name.raw not in plan.inventory.guests:
            verdict = "not in the file"
        else:
            verdict = "differs" if changing & {"", guest.name.raw} else "matches"
        address = None if guest.address is None else str(guest.address)
        not_seen_s = plan.facts.guest_link_age_s if guest.last_handshake_s is None else None
        expires = None if guest.expires_at is None else format_expiry(guest.expires_at)
        yield GuestReport(
            str(guest.name), plan.node, address, guest.last_handshake_s, verdict, not_seen_s, expires, guest.is_expired
        )
