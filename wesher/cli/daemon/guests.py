"""`wesher wesher-guests` starts the guests' wireguard-go in its sandbox.

If the kernel has no WireGuard, wg-quick runs a program of our choice with the interface as its only argument. That
program is wesher, which explains this command's name.
"""

from __future__ import annotations

import os
from contextlib import suppress

import click

from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.options import DEFAULT_USERS, GUESTS_FILE, SANDBOX_AVAILABLE
from wesher.common.host.files import read_text
from wesher.common.host.users import BadUsers, choose_guests_user, resolve_users
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.gateway.guests import read_claim, read_link
from wesher.launcher.wireguard.wireguard_go import start_detached


@click.command(hidden=True)
def wesher_guests() -> None:
    """Create the guests' interface for wg-quick, with wireguard-go."""
    if os.geteuid() != 0:
        raise UserError("this needs root; use sudo")
    text = read_text(GUESTS_FILE)
    try:
        port = read_link(text).port
    except ValueError as error:
        raise UserError(str(error)) from None
    # Not `strict` by default, because a daemon that is run by hand may have got another mode on its command line.
    sandbox_mode = Instance().read_settings().get_explicit("sandbox") or SANDBOX_AVAILABLE

    # The record of connections asks who is connected. It runs as the helper's user, whose CAP_NET_ADMIN would give it
    # as much with the kernel's WireGuard.
    user = client = choose_guests_user()
    claim = read_claim(text)
    name = Instance.of_unit(claim.unit).name if claim else ""
    with suppress(BadUsers):  # wesher isn't installed as a service
        _, client = resolve_users(f"wesher-{name}:wesher-priv-{name}" if name else DEFAULT_USERS)
    start_detached(GUESTS_INTERFACE, user, client, port, sandbox_mode)
