"""`wesher invite`: print a token with which another machine joins the mesh.

A machine elsewhere needs the public address of a member. A cloud may translate that of the first server, and then only
the operator knows it: it is the address for ssh. So the command asks for it, but only on a terminal, because a script
would wait for ever.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial

import click

from privhelper.addressing import Address, Network
from wesher.cli.options import pass_daemon
from wesher.control.answers import InvitationData
from wesher.control.daemon import Daemon
from wesher.faults import qualify_commands, use_service
from wesher.host.bind_address import is_private
from wesher.host.running_helper import find_helper_service
from wesher.joining.token import Invitation, TokenContact, encode_token
from wesher.options import is_dns_name, parse_advertise_addr, parse_owners
from wesher.text import Name


@click.command()
@click.option(
    "--at", metavar="HOST", default="", help="Put this public address or DNS name of this machine into the token."
)
@pass_daemon
def invite(daemon: Daemon, at: str) -> None:
    """The token has the cluster key, some members, and the settings that must be the same on all nodes, such as owners.
    It can be used any number of times, until the cluster key is replaced. The command needs root or the agent's group.

    If all these members have private addresses, the command asks for the public address of this machine. Without a
    terminal, it does not ask. Then give --at if machines in other networks shall join.

    If this machine's public address can change, pass its DNS name with --at. Machines that join with the token look it
    up whenever they lose contact, and pass it on in their own tokens.

    The settings are those with which the helper was started. If the helper runs in another container, set the same
    variables for this command, such as WESHER_OVERLAY_NET.
    """
    answer = daemon.get(InvitationData)
    use_service(find_helper_service(daemon.interface))
    configured = daemon.settings
    overlay_net = configured.get("overlay-net", answer.overlay_net)
    contacts: list[tuple[Name, Address | str]] = [(one.name, one.addr) for one in answer.contacts]
    public_addr = _parse_address(at, overlay_net)
    lacks_address = not (public_addr or answer.hidden or answer.dns_names) and _are_private(contacts)
    if lacks_address and os.isatty(0) and os.isatty(1):
        public_addr = _ask_for_address(contacts[0][1], overlay_net)
    if public_addr is not None:
        contacts = [*dict.fromkeys([(answer.name, public_addr), *contacts])]
    # A name in --join may be any member's, but `wesher join` doesn't rely on the names of contacts.
    contacts = [*dict.fromkeys([*contacts, *((contacts[0][0], name) for name in answer.dns_names)])]
    invitation = Invitation(
        cluster_key=answer.cluster_key,
        contacts=tuple(TokenContact(name.raw, str(addr)) for name, addr in contacts),
        overlay_net=str(overlay_net),
        cluster_port=configured.get("cluster-port", answer.cluster_port),
        wireguard_port=configured.get("wireguard-port", answer.wireguard_port),
        hosts_suffix=configured.get("hosts-suffix", answer.hosts_suffix.raw),
        owners=tuple(configured.get("owner", answer.owner and parse_owners(answer.owner))),
    )
    hint = "On the new machine, install wesher, run `sudo wesher join`, and paste this line:\n"
    click.echo(qualify_commands(hint), err=True)
    click.echo(encode_token(invitation))
    power = "can join the mesh, and can pretend to be any member"
    if invitation.owners:
        power = "can disturb the mesh, but becomes a member only when an owner approves the new machine"
    click.echo(f"\nEveryone who has this line {power}. Treat it like a password.", err=True)
    if _are_private(contacts):
        remedy = (
            "run the same command with --at ADDRESS, the public address of this machine. If it is behind a router, "
            "begin the mesh on a server with a public address"
        )
        if answer.hidden:
            remedy = "first start a member that they can reach"
        network = f"This token works only in the network of {contacts[0][1]}"
        if any(not is_private(one.addr) for one in answer.contacts):
            network += " and over IPv6"
        click.echo(f"{network}. For machines elsewhere, {remedy}.", err=True)


def _are_private(contacts: Sequence[tuple[Name, Address | str]]) -> bool:
    """Return whether no contact is public. An IPv6 address next to private IPv4 ones doesn't count, because many
    machines have no IPv6."""
    addresses = [addr for _, addr in contacts if not isinstance(addr, str)]
    versions = {addr.version for addr in addresses}
    return len(addresses) == len(contacts) and all(is_private(one) for one in addresses if one.version == min(versions))


def _ask_for_address(known: Address | str, overlay_net: Network) -> Address | str | None:
    """Return the public address that the user types, or None."""
    click.echo(f"Other members reach this machine at {known}, which is a private address.")
    parse = partial(_parse_address, overlay_net=overlay_net)
    found: Address | str | None = click.prompt(
        "In a cloud, give its public address, which you use for ssh. Elsewhere, press Enter",
        default="",
        show_default=False,
        value_proc=parse,
    )
    return found


def _parse_address(text: str, overlay_net: Network) -> Address | str | None:
    """Return the user's address or DNS name, or None if the text is empty. Raises BadParameter, after which
    `click.prompt` asks again."""
    if not text.strip():
        return None
    if is_dns_name(text.strip()):
        return text.strip()
    try:
        address = parse_advertise_addr(text.strip())
    except ValueError as error:
        raise click.BadParameter(f"{error}, or a DNS name with its domain", param_hint="--at") from None
    if address in overlay_net:
        raise click.BadParameter(
            f"{address} is inside the overlay, which only members reach; give the address for ssh", param_hint="--at"
        )
    return address
