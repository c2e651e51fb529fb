"""The guests in `status` and `plan`: those in the file, and any others that a node serves."""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Final, NamedTuple

import tomlkit

from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import format_expiry
from wesher.common.config.patterns import PatternIndex
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Colour, Span, abbreviate_list, format_duration
from wesher.owner import terminal
from wesher.owner.changes.desired import desire_hub
from wesher.owner.changes.plan import NodeChange
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import list_unadopted
from wesher.owner.views.changes import describe_hub_change

GUEST_HEADINGS: Final = ("GUEST", "VIA", "ADDRESS", "HANDSHAKE", "FILE", "EXPIRES")


class GuestReport(NamedTuple):
    """One guest on one hub in `status`, with the fields of --json (docs/reference/json.md).

    `file` says how the guest compares with the mesh file, and `only_hub` whether it depends on this hub alone.
    """

    name: str
    via: str
    address: str | None
    last_handshake_s: int | None
    file: str
    not_seen_s: int | None = None  # without a last handshake, how far back its node remembers
    expires: str | None = None
    expired: bool | None = None  # None unless its node serves it
    only_hub: bool = False

    @property
    def row(self) -> tuple[object, ...]:
        """The guest's cells in the table, in the order of GUEST_HEADINGS."""
        if self.last_handshake_s is not None:
            age = f"{format_duration(self.last_handshake_s)} ago"
        elif self.not_seen_s is not None:
            age = describe_absence(self.not_seen_s)
        else:
            age = "-"
        file = Span(self.file, None if self.file == "matches" else Colour.DOUBTFUL)
        return self.name, self.via, self.address or "", age, file, self._describe_expiry()

    def _describe_expiry(self) -> Span:
        """Return the cell under EXPIRES, which is empty if no node serves the guest."""
        if self.expired is None:
            return Span("")
        if self.expired:
            return Span("expired", Colour.DOUBTFUL)
        return Span(self.expires or "never")


def describe_absence(link_age_s: int) -> str:
    """Return "not seen since TIME" for a guest of which its hub has no handshake on record.

    A hub only remembers the handshakes since its interface for guests came up, `link_age_s` ago, so we can't say
    "never".
    """
    since = time.gmtime(max(0, time.time() - link_age_s))
    return time.strftime("not seen since %Y-%m-%d %H:%M UTC", since)


def list_guest_reports(fleet: Fleet, patterns: Collection[str]) -> list[GuestReport]:
    """Return a report for each guest that matches the `patterns`, or whose hub does, sorted by name.

    That covers the guests that the hubs serve, and those that are only in the mesh file.
    """
    inventory = fleet.inventory
    revoked_keys = fleet.guest_history.revoked_keys

    # Start with the guests that the hubs serve, and compare each with the file.
    reports = []
    for hub, facts in fleet.facts.items():
        if not facts.guests:
            continue
        present = fleet.configs[hub]
        wanted = replace(present, hub=desire_hub(fleet.file, facts, fleet.now))
        change = NodeChange(name=hub, now=fleet.now, present=present, wanted=wanted)
        changing_names = {line.guest for line in describe_hub_change(fleet.file, facts, change)}
        is_changing_for_all = "" in changing_names  # a change that names no guest concerns all of them
        for guest in facts.guests:
            if guest.public_key in revoked_keys:
                verdict = "revoked"
            elif guest in fleet.added_by_hand[hub]:
                verdict = "added by hand"
            elif guest.name.raw not in inventory.guests:
                verdict = "not in the file"
            elif is_changing_for_all or guest.name.raw in changing_names:
                verdict = "differs"
            else:
                verdict = "matches"
            report = GuestReport(
                name=str(guest.name),
                via=hub,
                address=None if guest.address is None else str(guest.address),
                last_handshake_s=guest.last_handshake_s,
                file=verdict,
                not_seen_s=facts.guest_link_age_s if guest.last_handshake_s is None else None,
                expires=None if guest.expires_at is None else format_expiry(guest.expires_at),
                expired=guest.is_expired,
                only_hub=fleet.depends_on(guest.name.raw, hub),
            )
            reports.append(report)

    # Add the file's other guests. If a hub hasn't answered, we can't tell whether it serves them.
    served = {(report.name, report.via) for report in reports}
    for name, tunnel in inventory.tunnels:
        if (name, tunnel.via) not in served:
            verdict = "not applied" if tunnel.via in fleet.facts else "unknown"
            report = GuestReport(name, tunnel.via, str(tunnel.address), last_handshake_s=None, file=verdict)
            reports.append(report._replace(only_hub=fleet.depends_on(name, tunnel.via)))

    # Select by the patterns. A guest whose key in the file was revoked is shown as such, whatever its hub serves.
    revoked_names = {name for key, name in inventory.guests_by_key.items() if key in revoked_keys}
    index = PatternIndex([(patterns, True)])  # `find` is then non-empty for any name that matches a pattern
    selected = []
    for report in reports:
        if index.find(report.name) or index.find(report.via):
            selected.append(report._replace(file="revoked") if report.name in revoked_names else report)
    return sorted(selected, key=lambda report: report.name)


def list_dependent_guests(reports: Sequence[GuestReport]) -> dict[str, list[str]]:
    """Return the names of the guests that depend on a single hub, by that hub."""
    names_by_hub: dict[str, list[str]] = {}
    for report in reports:
        if report.only_hub:
            names_by_hub.setdefault(report.via, []).append(report.name)
    return names_by_hub


def describe_lingering_guests(fleet: Fleet, hub: str) -> str:
    """Return the problem of a hub that has missed the revocation of a guest, or "" if it hasn't."""
    names = fleet.list_lingering_guests(hub)
    if not names:
        return ""
    return (
        f"it has not confirmed the revocation of {abbreviate_list(names)}, which may STILL have access; once it "
        "answers, repeat the revocation, or run: wesher-owner apply"
    )


def list_missing_copies(fleet: Fleet) -> Iterator[str]:
    """Yield a warning for each hub whose guest-key would be lost with it: either the file doesn't name the key, or the
    user is an owner and has no copy of its private half.

    The devices know their hub by that key. If the hub were lost, its replacement would need a new key, and every device
    would have to be edited.
    """
    for name, guest_net in fleet.inventory.guest_nets.items():
        interface = fleet.facts[name].guest_interface if name in fleet.facts else None
        if guest_net.key is None and interface is not None and fleet.inventory.list_guests_of(name):
            yield (
                f"the file lacks the key of {name}'s guests, so losing {name} would mean editing every device; add "
                f'guest-key = "{encode_key(interface.public_key)}" to its section, and run `trust` and `apply`'
            )
        if guest_net.key and fleet.own.is_owner and guest_net.key not in fleet.own.guest_keys:
            yield (
                f"you have no copy of the guest-key of {name}, so you couldn't replace that node; run: wesher-owner "
                "apply"
            )


def describe_adoption(inventory: Inventory, facts: Facts) -> list[terminal.Shown]:
    """Return how to bring the guests that were added on a hub by hand into the mesh file: an explanation, and the
    sections to paste."""
    hub = facts.name.raw
    guests = list_unadopted(inventory, facts)
    explanation = (
        f"{hub} has guests that were added by hand, and so have all its rights: "
        f"{abbreviate_list([guest.name for guest in guests])}. Remove each with `wesher-owner revoke NAME`, or "
        "adopt it by adding this to the file, along with rules that name it:"
    )

    lines = []
    interface = facts.guest_interface
    guest_net = inventory.guest_nets.get(hub)
    if interface and (guest_net is None or guest_net.net != interface.net):  # the file lacks these guests' network
        lines += [
            "",
            f"# in the section [{hub}], with the HOST that the devices connect to",
            f'guest-net = "{interface.net}"',
            f'guest-endpoint = "HOST:{interface.port}"',
            f'guest-key = "{encode_key(interface.public_key)}"',
        ]

    for guest in guests:
        if guest.public_key and isinstance(guest.address, IPv4Address):
            entry = GuestEntry((Tunnel(hub, guest.public_key, guest.address),), guest.has_names, guest.has_exit)
            # The node has supplied the name, which may not be valid in the file.
            name = re.sub(r"[^a-z0-9_.-]", "-", guest.name.raw.lower())[:32].lstrip(".-") or "guest"
            lines += ["", *tomlkit.dumps({name: entry.to_section()}).splitlines()]
    return [explanation, terminal.Verbatim([f"    {line}" for line in (*lines, "")])]
