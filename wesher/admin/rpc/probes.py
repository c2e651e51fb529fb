"""Admit the throwaway peer with which wesher-owner tests a guest-endpoint, and remove it again.

A probe has no allowed IPs, so WireGuard shakes hands with it, but carries no packet from it or to it. It is never in
the link's file. Its sender removes it, or else a timer does. If that was killed too, the next probe cleans up.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from wesher.admin.guests import link as guest_link
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.host import clock
from wesher.common.host.files import read_text, write_file
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import PROBE_LIFETIME_S, AdmitProbe, DismissProbe, Done, ProbeAdmission
from wesher.common.service.instance import Instance
from wesher.gateway.guests import read_claim, read_guests, read_link

_DEADLINES_FILE: Final = "/run/wesher.guests.probes"
"""Each line has a probe's key, and the uptime at which it is stale. Two owners may be testing at once."""


def admit_probe(unit: str, request: AdmitProbe) -> ProbeAdmission:
    """Add a probe to the guests' link: a throwaway peer with which the owner tests whether guests can connect.

    Return the link's public key and the port to which guests connect. If the link is down or isn't this mesh's, add
    nothing and return no key. Raises UserError if the probe's key is a guest's or wg fails, ValueError if the link's
    file is damaged, and OSError if the probe's deadline can't be saved.
    """
    key = encode_key(request.public_key)
    with guest_link.lock_file() as text:
        claim = read_claim(text)
        if claim is None or claim.unit != Instance.of_unit(unit).get_unit():  # the link isn't this mesh's
            return ProbeAdmission(public_key=None)
        if not guest_link.is_up():
            return ProbeAdmission(public_key=None)
        if key in _list_guest_keys(text) or key in guest_link.read_routed_peers():
            raise CommandError("a guest's key cannot be used to test the endpoint")

        # Remove the probes that earlier tests have left behind.
        deadlines = _read_future_deadlines()
        unexpired_probes = set(deadlines.keys())
        guest_link.disconnect(_list_probes(text) - unexpired_probes)

        deadlines[key] = int(clock.uptime()) + PROBE_LIFETIME_S
        _write_deadlines(deadlines)
        guest_link.add_probe(key, encode_key(request.preshared_key), PROBE_LIFETIME_S)
        link_key = guest_link.derive_public_key(read_link(text).private_key)
    return ProbeAdmission(public_key=parse_public_key(link_key), port=claim.port)


def dismiss_probe(_unit: str, request: DismissProbe) -> Done:
    """Remove this probe from the guests' link, and never a guest. Raises UserError if wg fails, and ValueError if the
    link's file is damaged."""
    with guest_link.lock_file() as text:
        guest_link.disconnect(_list_probes(text) & {encode_key(request.public_key)})
    return Done()


def _list_guest_keys(text: str) -> set[str]:
    return {guest.public_key for guest in read_guests(text)}


def _list_probes(text: str) -> set[str]:
    """Return the keys of the probes on the running link, whose file has this `text`."""
    return guest_link.list_unrouted_peers() - _list_guest_keys(text)


def _read_future_deadlines() -> dict[str, int]:
    """Return the deadlines that still lie ahead, by key."""
    deadlines = {}
    for line in read_text(_DEADLINES_FILE).splitlines():
        key, _, deadline = line.partition(" ")
        with suppress(ValueError):
            if int(deadline) > clock.uptime():
                deadlines[key] = int(deadline)
    return deadlines


def _write_deadlines(deadlines: Mapping[str, int]) -> None:
    text = "".join(f"{key} {deadline}\n" for key, deadline in deadlines.items())
    write_file(_DEADLINES_FILE, text.encode(), durable=False)
