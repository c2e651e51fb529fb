"""The step "device": whether a guest is connected to this node right now.

A recent handshake doesn't show that, because a session outlives the device's departure by up to three minutes. Nothing
can connect to a guest either, so we wait for its next packet. The app sends one at least every 25 s.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis.host.firewall import find_guest_port_fault
from wesher.admin.diagnosis.status_faults import SESSION_LIFETIME_S
from wesher.common.config.expiry import format_expiry, has_expired
from wesher.common.config.options import GUESTS_FILE
from wesher.common.findings import Finding, broken, ok, unknown
from wesher.common.host.addresses import find_default_route_sources
from wesher.common.host.files import read_text
from wesher.common.host.reader import delegated
from wesher.common.host.root_calls import RootCall
from wesher.common.waiting import FOREVER, poll
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name, format_duration
from wesher.gateway.guests import read_guests, read_port

MAX_SILENCE_S: Final = 30.0  # the app's keepalive interval, and some slack
_MIN_WATCH_S: Final = 3.0  # long enough for two busy devices that share a key to both show up
_POLL_INTERVAL_S: Final = 0.1

_HAIRPIN_ADVICE: Final = (
    "; if the device is behind the same router as this host, that router has to support hairpin NAT (NAT loopback), so "
    "try it on mobile data"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One guest's tunnel at one moment. `endpoint` is the source of its last packet, as in 192.0.2.1:51820."""

    endpoint: str | None
    last_handshake_s: int | None
    received_bytes: int
    expires_at: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Sighting:
    """What watching a tunnel has shown. `endpoints` has the first one, and then an entry for each change."""

    is_heard: bool
    endpoints: Sequence[str | None]

    @property
    def is_alternating(self) -> bool:
        """Whether packets came from an earlier endpoint again. A device that roams only moves on."""
        return len(set(self.endpoints)) < len(self.endpoints)


@delegated(RootCall.SAMPLE_GUESTS)
def _read_samples() -> dict[str, Sample]:
    """Return the samples of the guests that are on the guests' interface, by their names. There are none for a user
    other than root, or if the guests' file is damaged. Raises CommandError if the interface cannot be read."""
    from wesher.admin.guests import link as guest_link  # noqa: PLC0415 - most nodes have no guests

    try:
        guests = read_guests(read_text(GUESTS_FILE))
    except (OSError, ValueError):
        return {}

    tunnels = guest_link.read_tunnels()
    samples = {}
    for guest in guests:
        if tunnel := tunnels.get(guest.public_key):
            samples[guest.name] = Sample(
                endpoint=tunnel.endpoint,
                last_handshake_s=tunnel.last_handshake_s,
                received_bytes=tunnel.received_bytes,
                expires_at=guest.expires_at,
            )
    return samples


@delegated(RootCall.READ_GUESTS_PORT)
def _read_link_port() -> int:
    return read_port(read_text(GUESTS_FILE))


def examine_device(status: NodeStatus, name: Name, destination: Address | None = None) -> Finding:
    """Return the step for one of this node's guests, which can take a minute. `destination` is what it wants to reach.
    Raises CommandError if the guests' interface cannot be read."""
    first = _read_samples().get(name.raw)
    if first is None:
        return unknown("not found on the guests' interface; see: sudo wesher guest list")
    if first.expires_at is not None and has_expired(first.expires_at, time.time()):
        return broken(Fault.GUEST_EXPIRED(name=name, date=format_expiry(first.expires_at)))
    if first.last_handshake_s is None or first.last_handshake_s > SESSION_LIFETIME_S:
        return _explain_silence(name, Fault.GUEST_SILENT)

    sighting = watch_tunnel(first, lambda: _read_samples().get(name.raw, first))
    if sighting.is_alternating:
        return broken(Fault.GUEST_SHARED(name=name, endpoint=sighting.endpoints[-1], other=sighting.endpoints[-2]))
    if not sighting.is_heard:
        return _explain_silence(name, Fault.GUEST_GONE, duration=format_duration(MAX_SILENCE_S))

    source = _parse_endpoint_address(sighting.endpoints[-1] or "")
    text = f"a packet has just arrived from {source}"
    if destination is not None and is_next_to(status, source, destination):
        text += f", so it is probably in the network of {destination}, and needs no tunnel for that"
    return ok(text)


def _parse_endpoint_address(endpoint: str) -> Address:
    """Return the address in an endpoint such as 192.0.2.1:51820 or [fe80::1%eth0]:51820."""
    host, _, _ = endpoint.rpartition(":")
    without_zone, _, _ = host.strip("[]").partition("%")
    return ip_address(without_zone)


def watch_tunnel(first: Sample, read_sample: Callable[[], Sample]) -> Sighting:
    """Poll a guest's tunnel, and return whether packets have arrived since the `first` sample, and from where."""
    endpoints = [first.endpoint]
    for elapsed_s in poll(FOREVER, _POLL_INTERVAL_S):
        sample = read_sample()
        if sample.endpoint != endpoints[-1]:
            endpoints.append(sample.endpoint)
        sighting = Sighting(is_heard=sample.received_bytes > first.received_bytes, endpoints=endpoints)

        if len(endpoints) > 1:
            limit_s = 2 * MAX_SILENCE_S  # the endpoint has changed, so wait to see whether the old one is still in use
        elif sighting.is_heard:
            limit_s = _MIN_WATCH_S  # a second device with the same key may still show up
        else:
            limit_s = MAX_SILENCE_S  # by then, a keepalive is overdue
        if sighting.is_alternating or elapsed_s >= limit_s:
            break
    return sighting


def is_next_to(status: NodeStatus, source: Address, destination: Address) -> bool:
    """Return whether a device whose packets come from `source` seems to be in the subnet of `destination`: it has an
    address there, or the same public address as the subnet's gateway."""
    for route in status.routes:
        if destination in route.subnet:
            return source in route.subnet
    for accepted in status.subnets:
        if destination in accepted.subnet:
            gateways = (peer for peer in status.peers if peer.name == accepted.gateway and peer.path == "direct")
            return any(gateway.endpoint == source for gateway in gateways)
    return False


def _explain_silence(name: Name, fault: Fault, **values: object) -> Finding:
    """Return the broken step for a silent guest. It blames this host's firewall if that closes the guests' port.
    Otherwise the cause can't be seen from here, and the step has `fault`."""
    if closed := find_guest_port_fault(_read_link_port()):
        return broken(closed)
    is_behind_router = any(source.version == 4 and is_private(source) for source in find_default_route_sources())
    hairpin = _HAIRPIN_ADVICE if is_behind_router else ""
    return broken(fault(name=name, hairpin=hairpin, **values))
