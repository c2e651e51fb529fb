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
from wesher.common.host.addresses import find_source_address, is_of_this_host
from wesher.common.service.instance import Settings
from wesher.gateway.guests import Guest, select_rules
from wesher.gateway.rules import NAMES_PORT


def list_guest_nets(settings: Settings) -> list[Network]:
    """Return the subnets, accepted or advertised, that hold the guests of the setting."""
    subnets = [one.network for name in ("routes", "accept-routes") for one in settings.parse_if_valid(name) or ()]
    return select_guest_nets(subnets, settings.parse_if_valid("guests") or ())


def leave_out_former_guests(
    clients: Iterable[Client], old: Settings, new: Settings, overlay_addr: Address | None
) -> list[Client]:
    """Cutting off a guest is the point of dropping it, and its sockets may linger through later changes, even until
    its network is accepted again. But a host that a new network would hide hasn't connected to `overlay_addr`."""
    before, after = ({one.address for one in settings.parse_if_valid("guests") or ()} for settings in (old, new))
    old_nets, new_nets, kept = list_guest_nets(old), list_guest_nets(new), before & after

    def is_guest(client: Client) -> bool:
        return covers(old_nets, client.address) or (client.local == overlay_addr and covers(new_nets, client.address))

    return [one for one in clients if one.address in kept or not is_guest(one)]


def find_unmatched_rules(rules: Iterable[AccessRule], members: Sequence[ListedMember]) -> list[AccessRule]:
    return [rule for rule in rules if rule != NOBODY and not any(is_named(rule, member) for member in members)]


def describe_closed_ports(
    old: Sequence[AccessRule], new: Sequence[AccessRule], listening: Mapping[str, Collection[int]]
) -> list[str]:
    """Describe the `listening` ports of each protocol that some node could reach until now, and then none can."""

    def is_open(rules: Sequence[AccessRule], port: int) -> bool:
        return not rules or any(is_open_to(rule, None, port) for rule in rules)

    ports = sorted((port, protocol) for protocol, numbers in listening.items() for port in numbers)
    return [f"{port}/{protocol}" for port, protocol in ports if is_open(old, port) and not is_open(new, port)]


def describe_forbidden(
    rules: Sequence[AccessRule],
    members: Sequence[ListedMember],
    clients: Iterable[Client],
    guests: Sequence[GuestAddress] = (),
) -> list[str]:
    """Describe each of the `clients` that `rules` would cut off. The rules must apply to all of them."""
    by_address = {member.overlay_addr: member for member in members if member.state not in ("left", "revoked")}
    for_nodes, found = leave_out_guests(rules, guests), []
    for client in clients:
        member = by_address.get(client.address)
        if guest := next((one for one in guests if one.address == client.address), None):
            if not any(
                list_admitted([rule], [guest]) and is_open_to(rule, client.local, client.port) for rule in rules
            ):
                found.append(f"the guest {guest.name} to port {client.port}")
        elif member is None:  # a host in a subnet or on the LAN, which no rule can name
            found.append(f"{client.address} to port {client.port}")
        elif not any(is_named(rule, member) and is_open_to(rule, client.local, client.port) for rule in for_nodes):
            found.append(f"{member.name} to port {client.port}")
    return [*dict.fromkeys(found)]


def describe_forbidden_guests(
    rules: Sequence[AccessRule], guests: Iterable[Guest], clients: Iterable[Client], overlay_addr: Address
) -> list[str]:
    """Describe the guests' connections among `clients` that `rules` would cut off."""
    by_address = {guest.address: guest for guest in guests}
    found = []
    for client in clients:
        guest = by_address.get(client.address)
        if guest is None or any(is_open_to(rule, client.local, client.port) for rule in select_rules(guest, rules)):
            continue
        if _is_subject_to_rules(client, guest, overlay_addr):
            found.append(f"the guest {guest.name} to port {client.port}")
    return [*dict.fromkeys(found)]


def _is_subject_to_rules(client: Client, guest: Guest, overlay_addr: Address) -> bool:
    """A guest's connections to the name server, through the exit or into a tunnel are not (gateway/rules.py)."""
    if is_of_this_host(client.local):
        return client.port != NAMES_PORT
    return any(client.local in one for one in guest.reach) and find_source_address(client.local) != overlay_addr


def is_named(rule: AccessRule, member: ListedMember) -> bool:
    return matches_name(rule.names, member.name.raw)
