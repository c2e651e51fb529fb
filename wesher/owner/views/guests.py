"""The guests in `status`: those in the file, and any others that a node serves."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from wesher.common.config.expiry import format_expiry
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.wording.text import Colour, Span, format_duration
from wesher.owner.changes.hubs import ServingPlan

HEADINGS: Final = ("GUEST", "VIA", "ADDRESS", "HANDSHAKE", "FILE", "EXPIRES")


class GuestReport(NamedTuple):
    """One guest in `status`, with the fields of --json (docs/reference/json.md).

    `file` says how the guest compares with the mesh file.
    """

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
    """Return the guests that match the `patterns`, or whose serving nodes do, sorted by name."""
    retired_keys: set[bytes] = set()
    for node in facts.values():
        retired_keys.update(node.retired.keys)

    reports: list[GuestReport] = []
    for node in facts.values():
        reports += _list_served(ServingPlan.of(file, node), retired_keys)
    reports += _list_unserved(file.inventory, facts, reports)

    revoked_names = {name for name, entry in file.inventory.guests.items() if entry.public_key in retired_keys}
    selected = []
    for report in reports:
        if not matches(patterns, report.name) and not matches(patterns, report.via):
            continue
        if report.name in revoked_names:
            selected.append(report._replace(file="revoked"))
        else:
            selected.append(report)
    return sorted(selected, key=lambda report: report.name)


def _list_served(plan: ServingPlan, retired_keys: Collection[bytes]) -> Iterator[GuestReport]:
    """Yield a report for each guest that one node serves."""
    changing_names = {change.guest for change in plan.list_changes()}
    is_changing_for_all = "" in changing_names  # a change that names no guest concerns all of them

    for guest in plan.facts.guests:
        if guest.public_key in retired_keys:
            verdict = "revoked"
        elif not guest.is_from_file:
            verdict = "added by hand"
        elif guest.name.raw not in plan.inventory.guests:
            verdict = "not in the file"
        elif is_changing_for_all or guest.name.raw in changing_names:
            verdict = "differs"
        else:
            verdict = "matches"
        yield _report_served(guest, plan.facts, verdict)


def _report_served(guest: Guest, node: Facts, verdict: str) -> GuestReport:
    address = None if guest.address is None else str(guest.address)
    not_seen_s = node.guest_link_age_s if guest.last_handshake_s is None else None
    expires = None if guest.expires_at is None else format_expiry(guest.expires_at)
    return GuestReport(
        name=str(guest.name),
        via=node.name.raw,
        address=address,
        last_handshake_s=guest.last_handshake_s,
        file=verdict,
        not_seen_s=not_seen_s,
        expires=expires,
        expired=guest.is_expired,
    )


def _list_unserved(
    inventory: Inventory, facts: Mapping[str, Facts], served_reports: Collection[GuestReport]
) -> list[GuestReport]:
    """Return a report for each guest in the file that its node isn't known to serve."""
    served = {(report.name, report.via) for report in served_reports}
    reports = []
    for name, entry in inventory.guests.items():
        if (name, entry.via) not in served:
            verdict = "not applied" if entry.via in facts else "unknown"
            reports.append(GuestReport(name, entry.via, str(entry.address), last_handshake_s=None, file=verdict))
    return reports
