"""Make the token that lets another host join this node's mesh.

The agent supplies the cluster key and the contacts. The settings are those of the helper, because the agent may lie.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from privhelper.bounds import Network
from wesher.admin.control.command_answers import InvitationData
from wesher.admin.control.daemon import Daemon
from wesher.common.admission.token import Invitation, TokenContact
from wesher.common.config.options import (
    Contact,
    is_dns_name,
    list_shared_contacts,
    parse_advertise_addr,
    parse_contact,
    parse_join,
    parse_owners,
)
from wesher.common.config.settings import Settings
from wesher.common.output.messages import warn
from wesher.common.service.running_helper import ConfiguredSettings, find_helper_service
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.advice import update_setup


class BadAddress(ValueError):
    """What the user has entered is no use as this host's public address."""


class Invited(NamedTuple):
    """A token's contents. If its contacts are all private, `scope` says where it works, and what to do elsewhere."""

    invitation: Invitation
    scope: str = ""


def make_invitation(daemon: Daemon, at: str, ask_for_address: Callable[[str], Contact | None] | None = None) -> Invited:
    """Return a token whose contacts are this host's public address, some members, and the DNS names and HOST:PORT
    entries through which this node itself finds the mesh.

    The public address is `at`. If that is empty and one seems to be needed, `ask_for_address` is called with the
    private one. Raises BadAddress if `at` is unusable, and CommandError if the agent reports other settings than the
    configured ones.
    """
    answer = daemon.get(InvitationData)
    update_setup(service=find_helper_service(daemon.interface))
    configured = daemon.settings
    overlay_net = configured.get("overlay-net", answer.overlay_net)

    contacts = [TokenContact(contact.name.raw, str(contact.addr)) for contact in answer.contacts]
    inherited = _select_configured(answer.port_contacts, configured) + [Contact(name, 0) for name in answer.dns_names]
    public_addr = parse_public_address(at, overlay_net)

    # A hidden host is behind NAT or a firewall, so no address would lead to it.
    has_only_private_members = public_addr is None and not inherited and _are_private(contacts)
    if has_only_private_members and not answer.hidden and ask_for_address is not None:
        public_addr = ask_for_address(contacts[0].address)

    if public_addr is not None:
        contacts.insert(0, TokenContact(answer.name.raw, public_addr.host, public_addr.port))
    for contact in inherited:
        # A token's contact must have a node name, but we don't know which node is behind this host. Borrow the first
        # contact's name as a placeholder, which `wesher join` ignores.
        contacts.append(TokenContact(contacts[0].name, contact.host, contact.port))

    reported_owners = parse_owners(answer.owner) if answer.owner else ""  # `configured` has "" if it is unset
    invitation = Invitation(
        cluster_key=answer.cluster_key,
        contacts=_merge_contacts(contacts, answer.cluster_port),
        overlay_net=str(overlay_net),
        cluster_port=configured.get("cluster-port", answer.cluster_port),
        wireguard_port=configured.get("wireguard-port", answer.wireguard_port),
        hosts_suffix=configured.get("hosts-suffix", answer.hosts_suffix.raw),
        owners=tuple(configured.get("owner", reported_owners)),
    )
    if _are_private(contacts):
        return Invited(invitation, _explain_private_token(answer, contacts[0].address))
    return Invited(invitation)


def parse_public_address(text: str, overlay_net: Network) -> Contact | None:
    """Parse HOST[:PORT], and return None for empty text.

    Raises BadAddress unless HOST is a DNS name or an address outside the overlay.
    """
    if not text.strip():
        return None
    try:
        host, port = parse_contact(text.strip())
    except ValueError as error:
        raise BadAddress(str(error)) from None
    if is_dns_name(host):
        return Contact(host, port)

    try:
        address = parse_advertise_addr(host)
    except ValueError:
        raise BadAddress(
            f"{host!r} is neither a usable IP address nor a fully qualified DNS name; use this host's public address"
        ) from None
    if address in overlay_net:
        raise BadAddress(
            f"{address} is inside the overlay, which only nodes of the mesh can reach; use the address you ssh to"
        )
    return Contact(str(address), port)


def _select_configured(reported: Sequence[Contact], configured: ConfiguredSettings) -> list[Contact]:
    """Return those of the agent's `reported` contacts that are really in --join, and warn about the others.

    The agent isn't trusted with this, because the new node's sandbox opens the ports of these contacts.
    """
    published = parse_join(configured.recall("port-contacts") or "")
    from_environment = Settings(os.environ).parse_if_valid("join") or ()
    shared = list_shared_contacts([*published, *from_environment])
    for contact in reported:
        if contact not in shared:
            warn(f"the token leaves out {contact}, which is not in the helper's WESHER_JOIN; if it is right, use --at")
    return [contact for contact in reported if contact in shared]


def _merge_contacts(contacts: Sequence[TokenContact], cluster_port: int) -> tuple[TokenContact, ...]:
    """Return one contact per address, with the first port other than `cluster_port` that `contacts` have for it."""
    merged: dict[str, TokenContact] = {}
    for name, address, port in contacts:
        first = merged.setdefault(address, TokenContact(name, address))
        if not first.port and port != cluster_port:
            merged[address] = first._replace(port=port)
    return tuple(merged.values())


def _are_private(contacts: Sequence[TokenContact]) -> bool:
    """Return whether all contacts are private addresses; a DNS name counts as public. If there are IPv4 addresses, the
    IPv6 ones are ignored, because many hosts have no IPv6."""
    addresses = [ip_address(contact.address) for contact in contacts if not is_dns_name(contact.address)]
    has_dns_name = len(addresses) < len(contacts)
    if has_dns_name:
        return False
    ipv4_addresses = [address for address in addresses if address.version == 4]
    return all(map(is_private, ipv4_addresses or addresses))


def _explain_private_token(answer: InvitationData, private_address: str) -> str:
    """Return where a token with only private contacts works, and what to do for hosts elsewhere."""
    scope = f"This token works only in the network of {private_address}"
    if any(not is_private(contact.addr) for contact in answer.contacts):
        scope += " and over IPv6"

    if answer.hidden:
        fix = "first add a node that they can reach"
    else:
        fix = (
            "run this again with --at ADDRESS, this host's public address. If it is behind NAT, start the mesh on a "
            "server with a public address instead"
        )
    return f"{scope}. For hosts elsewhere, {fix}."
