"""Predict the effect of new access rules: which connections they would cut off, and which ports they would close.

This has to be worked out in advance, because a trial proves nothing. A connection that predates connection tracking may
survive the new rules, and its user would only notice at the next login.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from privhelper.bounds import Address
from wesher.admin.control.command_answers import ListedMember
from wesher.admin.settings.clients import Client
from wesher.common.config.ports import Ports
from wesher.common.host.addresses import find_source_address, is_of_this_host
from wesher.common.policy.grants import STRANGER, FromGuest, FromNode, Source, Target
from wesher.common.policy.policy import Policy
from wesher.gateway.guests import Guest
from wesher.gateway.rules import NAMES_PORT
from wesher.warden.rules import covers


def leave_out_former_guests(
    clients: Iterable[Client], old: Policy, new: Policy, overlay_addr: Address | None
) -> list[Client]:
    """Return the `clients` without the former guests, whose connections are meant to be cut off.

    `overlay_addr` is this node's, if it is known.
    """
    remaining_guests = old.guests_by_address.keys() & new.guests_by_address.keys()

    def is_former_guest(client: Client) -> bool:
        if client.address in remaining_guests:
            return False
        if covers(old.guest_nets, client.address):
            return True
        if covers(new.guest_nets, client.address):
            # This network isn't for guests yet, so the client is one of two things:
            # - A guest that was removed long ago, and has left a socket connected to this node's overlay address.
            # - An ordinary host. The trial must watch it, because the route to the new guests could cut it off.
            return client.local == overlay_addr
        return False

    return [client for client in clients if not is_former_guest(client)]


def locate(client: Client) -> Target:
    """Return what `client` is connected to."""
    return Target.at(client.port, client.local, is_own=is_of_this_host(client.local))


def describe_closed_ports(old: Policy, new: Policy, listening: Mapping[str, Collection[int]]) -> list[str]:
    """Return the `listening` ports, as in `22/tcp`, that some node can reach under the `old` policy, and none under the
    `new` one. `listening` has the ports by protocol."""
    lost_ports = old.exposed_ports - new.exposed_ports
    closed = []
    for protocol, ports in listening.items():
        closed += [(port, protocol) for port in ports if Ports.one(port, protocol) & lost_ports]
    return [f"{port}/{protocol}" for port, protocol in sorted(closed)]


def describe_forbidden(policy: Policy, members: Sequence[ListedMember], clients: Iterable[Client]) -> list[str]:
    """Describe each of the `clients` that `policy` would cut off. Pass only clients to which access rules apply."""
    names_by_address = {
        member.overlay_addr: member.name for member in members if member.state not in ("left", "revoked")
    }

    forbidden = []
    for client in clients:
        source: Source
        if guest_name := policy.guests_by_address.get(client.address):
            source = FromGuest(guest_name)
            label = f"the guest {guest_name}"
        elif node_name := names_by_address.get(client.address):
            source = FromNode(node_name.raw)
            label = str(node_name)
        else:  # a host in a subnet or on the LAN
            source = STRANGER
            label = str(client.address)

        if not policy.allows(source, locate(client)):
            forbidden.append(f"{label} to port {client.port}")
    return list(dict.fromkeys(forbidden))


def describe_forbidden_guests(
    policy: Policy, guests: Iterable[Guest], clients: Iterable[Client], overlay_addr: Address
) -> list[str]:
    """Describe the connections among `clients` that come from this node's own `guests`, and that `policy` would cut
    off."""
    by_address = {guest.address: guest for guest in guests}
    forbidden = []
    for client in clients:
        guest = by_address.get(client.address)
        if guest is None or policy.allows(FromGuest(guest.name), locate(client)):
            continue
        if _is_subject_to_rules(client, guest, overlay_addr):
            forbidden.append(f"the guest {guest.name} to port {client.port}")
    return list(dict.fromkeys(forbidden))


def _is_subject_to_rules(client: Client, guest: Guest, overlay_addr: Address) -> bool:
    """Return whether this node's access rules apply to a connection of its guest. They don't if it goes to the name
    server, through the exit or into a tunnel (gateway/rules.py)."""
    if is_of_this_host(client.local):
        return client.port != NAMES_PORT
    if not any(client.local in subnet for subnet in guest.reach):
        return False
    return find_source_address(client.local) != overlay_addr
