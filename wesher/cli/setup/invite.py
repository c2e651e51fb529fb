"""`wesher invite`: print a token that lets another node join the mesh.

A host in another network needs a member's public address. If a cloud translates the first server's address, only the
operator knows it, as the one they use for ssh. So the command asks, but only on a terminal, because a script would wait
forever.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from ipaddress import ip_address

import click

from privhelper.addressing import Network
from wesher.admin.control.command_answers import InvitationData
from wesher.admin.control.daemon import Daemon
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import say, show
from wesher.common.admission.token import Invitation, TokenContact, encode_token
from wesher.common.config.options import (
    Contact,
    is_dns_name,
    list_shared_contacts,
    parse_advertise_addr,
    parse_contact,
    parse_join,
    parse_overlay_net,
    parse_owners,
)
from wesher.common.config.settings import Settings
from wesher.common.host.reader import delegate, keep_root
from wesher.common.host.release import find_release
from wesher.common.host.repack import write_installer
from wesher.common.output.messages import UserError, warn
from wesher.common.output.screen import format_prose
from wesher.common.output.secret import make_output_private
from wesher.common.service.running_helper import ConfiguredSettings, find_helper_service
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.advice import adapt_commands, update_setup


@click.command()
@click.option(
    "--at", metavar="HOST[:PORT]", default="", help="Put this host's public address or DNS name in the token."
)
@click.option("--installer", is_flag=True, help="Print wesher with the token, to pipe into `ssh HOST sudo sh`.")
@pass_daemon
def invite(*, daemon: Daemon, at: str, installer: bool) -> None:
    """The token contains the cluster key, a few nodes to contact, and the settings that all nodes must share, such as
    the owners. It can be used any number of times until the cluster key has been rotated and the grace period is over.
    Needs root or the agent's group.

    If all of those nodes have private addresses, and this host isn't behind NAT, you are asked for its public address.
    Without a terminal there is no prompt, so pass --at if hosts in other networks need to join.

    With --installer, the output is this very version of wesher along with the token, so the new host needs nothing but
    the same architecture. There is no prompt then either, because ssh may be using the terminal.

    If this host's public address can change, pass its DNS name with --at. Nodes that join with the token look it up
    whenever they lose contact, and pass it on in their own tokens. The same goes for a port, as in HOST:443, which lets
    them in from networks that block all others. This host's firewall must redirect it to the cluster port.

    The settings are those that the helper was started with. If it runs in another container, set the same variables for
    this command, such as WESHER_OVERLAY_NET.
    """
    make_output_private()
    if not installer:
        _invite(daemon, at, release=None)
        return

    if os.isatty(1):
        raise click.UsageError("the installer is binary; send it to the new host by adding: | ssh HOST sudo sh")
    try:
        _invite(daemon, at, _get_release())
    except (UserError, click.UsageError):
        click.echo("exit 1")  # a pipeline has the status of its last command, and an empty script succeeds
        raise


def _invite(daemon: Daemon, at: str, release: str | None) -> None:
    """Print a token or, if the directory of a `release` is passed, an installer that contains one."""
    if release is not None:  # only root's own process can write binary output
        keep_root()

    # On contacting the daemon, root's command continues in an unprivileged child that has no terminal. So check for a
    # terminal now, and have root's process do the prompting.
    can_ask = os.isatty(0) and os.isatty(1)
    ask_for_address = delegate(_ask_for_address, daemon)

    answer = daemon.get(InvitationData)
    update_setup(service=find_helper_service(daemon.interface))
    configured = daemon.settings
    overlay_net = configured.get("overlay-net", answer.overlay_net)

    contacts = _choose_contacts(answer, configured, overlay_net, at, ask_for_address, can_ask=can_ask)
    invitation = _make_invitation(answer, configured, overlay_net, contacts)
    if release is None:
        _print_token(invitation)
        _explain_if_private(answer, contacts)
    else:
        _explain_if_private(answer, contacts)
        write_installer(release, encode_token(invitation), sys.stdout.buffer)


def _choose_contacts(
    answer: InvitationData,
    configured: ConfiguredSettings,
    overlay_net: Network,
    at: str,
    ask_for_address: Callable[[], Contact | None],
    *,
    can_ask: bool,
) -> list[TokenContact]:
    """Return the token's contacts, in this order:

    1. This host's public address, if any. It comes from `at` (the value of --at), or from asking the user.
    2. The members in the agent's `answer`.
    3. The inherited contacts: the DNS names and HOST:PORT entries through which this node itself finds the mesh.
    """
    contacts = [TokenContact(contact.name.raw, str(contact.addr)) for contact in answer.contacts]
    inherited = _list_inherited_contacts(answer, configured)
    public_addr = _parse_address(at, overlay_net)

    # Ask for a public address if the token would otherwise list only members with private addresses.
    has_only_members = public_addr is None and not inherited
    accepts_connections = not answer.hidden  # a hidden host is behind NAT or a firewall
    needs_public_addr = has_only_members and accepts_connections and _are_private(contacts)
    if needs_public_addr and can_ask:
        show(f"Other nodes reach this host at {contacts[0].address}, which is a private address.")
        public_addr = ask_for_address()

    if public_addr is not None:
        contacts.insert(0, TokenContact(answer.name.raw, public_addr.host, public_addr.port))
    for contact in inherited:
        # A token's contact must have a node name, but we don't know which node is behind this host. Borrow the first
        # contact's name as a placeholder, which `wesher join` ignores.
        contacts.append(TokenContact(contacts[0].name, contact.host, contact.port))
    return contacts


def _explain_if_private(answer: InvitationData, contacts: Sequence[TokenContact]) -> None:
    if _are_private(contacts):
        say(_explain_private_token(answer, contacts[0].address))


def _make_invitation(
    answer: InvitationData, configured: ConfiguredSettings, overlay_net: Network, contacts: Sequence[TokenContact]
) -> Invitation:
    """Return the token's contents. Raises CommandError if a setting in the `answer` isn't the `configured` one."""
    reported_owners = parse_owners(answer.owner) if answer.owner else ""  # `configured` has "" if it is unset
    return Invitation(
        cluster_key=answer.cluster_key,
        contacts=_merge_contacts(contacts, answer.cluster_port),
        overlay_net=str(overlay_net),
        cluster_port=configured.get("cluster-port", answer.cluster_port),
        wireguard_port=configured.get("wireguard-port", answer.wireguard_port),
        hosts_suffix=configured.get("hosts-suffix", answer.hosts_suffix.raw),
        owners=tuple(configured.get("owner", reported_owners)),
    )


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


def _list_inherited_contacts(answer: InvitationData, configured: ConfiguredSettings) -> list[Contact]:
    """Return the contacts that this node passes on: those with a port, followed by the DNS names."""
    port_contacts = _select_configured(answer.port_contacts, configured)
    return port_contacts + [Contact(name, 0) for name in answer.dns_names]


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


def _get_release() -> str:
    release = find_release()
    if release is None:
        raise UserError("--installer needs a wesher that was installed from a release file; use a plain invite instead")
    return release


def _print_token(invitation: Invitation) -> None:
    """Print the token, followed by advice on standard error.

    The advice doesn't say where the token is, because ssh may reorder the two streams.
    """
    click.echo(encode_token(invitation))
    hint = "\nOn the new host, install wesher, run `sudo wesher join`, and paste the token."
    say(adapt_commands(hint))

    risk = "can join the mesh and impersonate any node"
    if invitation.owners:
        risk = "can see which nodes are revoked, but needs an owner's approval to join"
    say(f"Anyone who has it {risk}. Treat it like a password.")


def _are_private(contacts: Sequence[TokenContact]) -> bool:
    """Return whether all contacts are private addresses; a DNS name counts as public. If there are IPv4 addresses, the
    IPv6 ones are ignored, because many hosts have no IPv6."""
    addresses = [ip_address(contact.address) for contact in contacts if not is_dns_name(contact.address)]
    has_dns_name = len(addresses) < len(contacts)
    if has_dns_name:
        return False
    ipv4_addresses = [address for address in addresses if address.version == 4]
    return all(map(is_private, ipv4_addresses or addresses))


def _ask_for_address(daemon: Daemon) -> Contact | None:
    """Prompt for this host's public address or DNS name. Return None if the user just presses Enter."""
    overlay_net = parse_overlay_net(daemon.settings.get_text("overlay-net"))
    question = "In a cloud, enter its public address (the one you use for ssh). Otherwise, press Enter"
    contact: Contact | None = click.prompt(
        format_prose(question, sys.stdout),
        default="",
        show_default=False,
        value_proc=partial(_parse_address, overlay_net=overlay_net),
    )
    return contact


def _parse_address(text: str, overlay_net: Network) -> Contact | None:
    """Parse HOST[:PORT], and return None for empty text.

    Raises BadParameter, on which `click.prompt` asks again, unless HOST is a DNS name or an address outside the
    overlay.
    """
    if not text.strip():
        return None
    try:
        host, port = parse_contact(text.strip())
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--at") from None
    if is_dns_name(host):
        return Contact(host, port)

    try:
        address = parse_advertise_addr(host)
    except ValueError:
        raise click.BadParameter(
            f"{host!r} is neither a usable IP address nor a fully qualified DNS name; use this host's public address",
            param_hint="--at",
        ) from None
    if address in overlay_net:
        raise click.BadParameter(
            f"{address} is inside the overlay, which only nodes of the mesh can reach; use the address you ssh to",
            param_hint="--at",
        )
    return Contact(str(address), port)
