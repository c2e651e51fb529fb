"""Turn one reading of the kernel's counts into entries, with the names and rules of that time.

A reading covers the few seconds between two looks at the node's identities, so a node that was revoked meanwhile, or a
rule that was removed, is still known from the first of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from privhelper.bounds import Address
from wesher.admin.connections.identities import Identities, Identity
from wesher.admin.guests.tunnels import GuestTunnel
from wesher.common.connections.entries import Connection, Gap, Visit, clip_rule
from wesher.common.parsing.fields import read_address
from wesher.gateway.roster import Roster
from wesher.recorder.counters import Stage, Tally
from wesher.warden.rules import matches_name


def list_connections(
    tallies: Mapping[Stage, Tally], before: Identities, after: Identities
) -> Iterator[Connection | Gap]:
    """Yield the entries for the `tallies`, without their times."""
    attempted = tallies[Stage.ATTEMPTED]
    admitted = tallies[Stage.ADMITTED]
    active = tallies[Stage.ACTIVE]

    for flow in attempted.counts | admitted.counts | active.counts:
        kind, name = _identify(flow.source, before, after)
        entry = Connection(
            source=name,
            address=flow.source,
            kind=kind,
            destination=flow.destination,
            protocol=flow.protocol,
            port=flow.port,
            is_admitted=True,
        )
        admissions = admitted.counts.get(flow, 0)
        if admissions or flow in active.counts:
            yield replace(entry, count=admissions, rule=_name_rule(entry, after) or _name_rule(entry, before))

        # The difference is not a refusal if the second chain has merely missed a packet: because its quota was used up,
        # or because the packet was between the two chains when we switched to fresh sets.
        refusals = attempted.counts.get(flow, 0) - admissions
        if refusals <= 0 or flow.source in admitted.overflowed:
            continue
        was_open_throughout = admissions > 0 and before.list_grants(entry) and after.list_grants(entry)
        if not was_open_throughout:
            yield replace(entry, count=refusals, is_admitted=False)

    missed = admitted.overflowed | active.overflowed
    for address in missed | attempted.overflowed:
        kind, name = _identify(address, before, after)
        reason = "overflow" if address in missed else "refusals"
        yield Gap(source=name, address=None if kind == "other" else address, reason=reason)


def _identify(address: Address, before: Identities, after: Identities) -> Identity:
    """Return who had the address. If it has changed hands, that is unknown."""
    earlier = before.identify(address)
    later = after.identify(address)
    if earlier.name is None:
        return later
    if later.name in (None, earlier.name):
        return earlier
    return Identity("node", None)


def _name_rule(entry: Connection, identities: Identities) -> str:
    """Return the first rule that admits the connection, with only those of its names that match the source, or ""."""
    if entry.source is None:
        return ""
    for grant in identities.list_grants(entry):
        names = [name for name in grant.names if matches_name([name], entry.source.raw)]
        return clip_rule(str(grant.with_names(names)))
    return ""


def list_visits(
    earlier: Mapping[str, GuestTunnel], tunnels: Mapping[str, GuestTunnel], roster: Roster
) -> Iterator[Visit]:
    """Yield an entry without times for each guest that has sent anything, even a keepalive, since the `earlier` look at
    the `tunnels`."""
    guests = {str(address): (name, address) for name, address in roster.guests}
    confined = set(roster.confined)
    for key, tunnel in tunnels.items():
        guest = guests.get(tunnel.allowed_ips.partition("/")[0])
        if guest is None or tunnel.endpoint is None or tunnel.last_handshake_s is None:
            continue

        if key in earlier:
            has_sent = tunnel.received_bytes != earlier[key].received_bytes
        else:
            has_sent = tunnel.last_handshake_s < Visit.MAX_PAUSE_S
        if has_sent:
            name, address = guest
            host, _, _port = tunnel.endpoint.rpartition(":")
            host, _, _zone = host.strip("[]").partition("%")
            yield Visit(source=name, address=address, endpoint=read_address(host), is_confined=address in confined)
