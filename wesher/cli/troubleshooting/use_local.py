"""`wesher use-local`: reach the local network for a while, where an accepted subnet has the same addresses."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

import click

from privhelper.bounds import Network
from wesher.admin.settings.local_network import describe_local_use, end_local_use, use_local_network
from wesher.cli.terminal import show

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
    page of a hotspot or use a hotel's printer, name its address, or the whole local subnet. Every program on this host
    then reaches those ADDRESSES there, unencrypted, and no longer reaches the subnet's hosts that have them. Queries
    for the domains in split-dns stay in the tunnel. Without ADDRESSES, shows what is in use.

    It ends when the network changes, the host sleeps or the time is up, and the next use replaces it. It needs root,
    and works whether or not the daemon is running.
    """
    if off and addresses:
        raise click.UsageError("--off takes no address, because it ends the use of all")

    if off:
        lines = end_local_use()
    elif addresses:
        lines = use_local_network(list(dict.fromkeys(map(_parse_part, addresses))), minutes)
    else:
        lines = describe_local_use()
    show("\n".join(lines))


def _parse_part(text: str) -> Network:
    try:
        return ip_network(text)
    except ValueError:
        raise click.UsageError(
            f"{text!r} is not a valid address or subnet; write 192.168.1.1 or 192.168.1.0/24"
        ) from None
