"""Predict the effect of new access rules: which connections they would cut off, and which rules match no node.

This has to be worked out in advance, because a trial proves nothing. A connection that predates connection tracking may
survive the new rules, and its user would only notice at the next login.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from privhelper.addressing import Address, Network
from privhelper.options import AccessRule
from privhelper.rules import covers, matches_name
from wesher.admin.control.command_answers import ListedMember
from wesher.admin.settings.clients import Client
from wesher.common.config.guests import GuestAddress, leave_out_guests, list_admitted, select_guest_nets
from wesher.common.config.options import NOBODY, is_open_to
from wesher.common.config.settings import Settings
from wesher.common.host.addresses import find_source_address, is_of_this_host
from wesher.gateway.guests import Guest, select_rules
from wesher.gateway.rules import NAMES_PORT


def list_guest_nets(settings: Settings) -> list[Network]:
    """Return the subnets, advertised or accepted, that contain an address from the setting `guests`."""
    advertised = settings.parse_if_valid("routes") or ()
    accepted = settings.parse_if_valid("accept-routes") or ()
    subnets = [route.network for route in (*advertised, *accepted)]
    return select_guest_nets(subnets, settings.parse_if_valid("guests") or ())


def _collect_guest_addresses(settings: Settings) -> set[Address]:
    return {guest.address for guest in settings.parse_if_valid("guests") or ()}


def leave_out_former_guests(
    clients: Iterable[Client], old: Settings, new: Settings, overlay_addr: Address | None
) -> list[Client]:
    """Return the `clients` without the former guests, whose connections are meant to be cut off.

    `overlay_addr` is this node's, if it is known.
    """
    remaining_guests = _collect_guest_addresses(old) & _collect_guest_addresses(new)
    old_guest_nets = list_guest_nets(old)
    new_guest_nets = list_guest_nets(new)

    def is_former_guest(client: Client) -> bool:
        if client.address in remaining_guests:
            return False
        if covers(old_guest_nets, client.address):
            return True
        if covers(new_guest_nets, client.address):
            # This network isn't for guests yet, so the client is one of two things:
            # - A guest that was removed long ago, and has left a socket connected to this node's overlay address.
            # - An ordinary host. The trial must watch it, because the route to the new guests could cut it off.
            return client.local == overlay_addr
        return False

    return [client for client in clients if not is_former_guest(client)]


def find_unmatched_rules(rules: Iterable[AccessRule], members: Sequence[ListedMember]) -> list[AccessRule]:
    """Return the rules that name none of the `members`, except for the one that is meant to name nobody."""
    unmatched = []
    for rule in rules:
        if rule != NOBODY and not any(is_named(rule, member) for member in members):
            unmatched.append(rule)
    return unmatched


def describe_closed_ports(
    old: Sequence[AccessRule], new: Sequence[AccessRule], listening: Mapping[str, Collection[int]]
) -> list[str]:
    """Return the `listening` ports, as in `22/tcp`, that some node can reach under the `old` rules, and none under the
    `new` ones. `listening` has the ports by protocol."""
    closed = []
    for protocol, ports in listening.items():
        for port in ports:
            if _is_port_open(old, port) and not _is_port_open(new, port):
                closed.append((port, protocol))
    return [f"{port}/{protocol}" for port, protocol in sorted(closed)]


def _is_port_open(rules: Sequence[AccessRule], port: int) -> bool:
    """Return whether any node may reach this port of the node itself. Without rules, all of them may."""
    return not rules or any(is_open_to(rule, None, port) for rule in rules)


def describe_forbidden(
    rules: Sequence[AccessRule],
    members: Sequence[ListedMember],
    clients: Iterable[Client],
    guests: Sequence[GuestAddress] = (),
) -> list[str]:
    """Describe each of the `clients` that `rules` would cut off. Pass only clients to which access rules apply."""
    current_members = [member for member in members if member.state not in ("left", "revoked")]
    members_by_address = {member.overlay_addr: member for member in current_members}
    node_rules = leave_out_guests(rules, guests)  # a node gains nothing by taking a guest's name

    forbidden = []
    for client in clients:
        member = members_by_address.get(client.address)
        guest = _find_guest(guests, client.address)
        if guest is not None:
            source = f"the guest {guest.name}"
            matching_rules = [rule for rule in rules if _names_guest(rule, guest)]
        elif member is not None:
            source = str(member.name)
            matching_rules = [rule for rule in node_rules if is_named(rule, member)]
        else:  # a host in a subnet or on the LAN, which no rule can name
            source = str(client.address)
            matching_rules = []

        if not is_allowed(client, matching_rules):
            forbidden.append(f"{source} to port {client.port}")
    return list(dict.fromkeys(forbidden))


def _find_guest(guests: Iterable[GuestAddress], address: Address) -> GuestAddress | None:
    for guest in guests:
        if guest.address == address:
            return guest
    return None


def _names_guest(rule: AccessRule, guest: GuestAddress) -> bool:
    return bool(list_admitted([rule], [guest]))


def describe_forbidden_guests(
    rules: Sequence[AccessRule], guests: Iterable[Guest], clients: Iterable[Client], overlay_addr: Address
) -> list[str]:
    """Describe the connections among `clients` that come from this node's own `guests`, and that `rules` would cut
    off."""
    by_address = {guest.address: guest for guest in guests}
    forbidden = []
    for client in clients:
        guest = by_address.get(client.address)
        if guest is None or is_allowed(client, select_rules(guest, rules)):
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


def is_allowed(client: Client, rules: Iterable[AccessRule]) -> bool:
    """Return whether one of `rules`, whomever it names, opens the address and port that `client` is connected to."""
    return any(is_open_to(rule, client.local, client.port) for rule in rules)


def is_named(rule: AccessRule, member: ListedMember) -> bool:
    return matches_name(rule.names, member.name.raw)
