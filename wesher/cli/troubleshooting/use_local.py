"""`wesher use-local`: reach the local network for a while, where an accepted subnet has the same addresses."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

import click

from privhelper.addressing import Network
from privhelper.sandbox import NET_ADMIN
from wesher.cli.terminal import show
from wesher.common.host.users import has_capability
from wesher.common.output.messages import CommandError
from wesher.common.wording.advice import adapt_commands
from wesher.launcher.wireguard.local_use import begin_use, end_use, list_parts_in_use

_DEFAULT_MINUTES: Final = 180
_MAX_MINUTES: Final = 720


@click.command("use-local")
@click.argument("addresses", nargs=-1)
@click.option(
    "--minutes",
    type=click.IntRange(1, _MAX_MINUTES),
    default=_DEFAULT_MINUTES,
    show_default=True,
    metavar="NUMBER",
    help="End it after this time at the latest.",
)
@click.option("--off", is_flag=True, help="End it now.")
def use_local(addresses: Sequence[str], minutes: int, *, off: bool) -> None:
    """An accepted subnet goes through the tunnel even if the local network has the same addresses. To open the login
    page of a café or use a hotel's printer, name its address, or the whole local subnet. Every program on this host
    then reaches those ADDRESSES there, unencrypted, and no longer reaches the subnet's hosts that have them. Queries
    for the domains in split-dns stay in the tunnel. Without ADDRESSES, shows what is in use.

    It ends when the network changes, the host sleeps or the time is up, and the next use replaces it. It needs root,
    and works whether or not the daemon is running.
    """
    if off and addresses:
        raise click.UsageError("--off takes no address, because it ends the use of all")
    parts = list(dict.fromkeys(map(_parse_part, addresses)))
    if not parts and not off:
        show("\n".join(map(str, list_parts_in_use())) or "no local address is in use")
        return

    if not has_capability(NET_ADMIN):
        raise CommandError("this needs root; use sudo")
    if off:
        show("\n".join(f"{part} goes through the tunnel again" for part in end_use()) or "no local address is in use")
        return

    for part, interface in zip(parts, begin_use(parts, minutes * 60), strict=True):
        show(f"{part} now goes to the local network on {interface}, unencrypted")
    show(
        adapt_commands(
            f"this ends with the network, or after {minutes} min; to end it now, run: sudo wesher use-local --off"
        )
    )


def _parse_part(text: str) -> Network:
    try:
        return ip_network(text)
    except ValueError:
        raise click.UsageError(
            f"{text!r} is not a valid address or subnet; write 192.168.1.1 or 192.168.1.0/24"
        ) from None
