"""`wesher wesher-guests` starts the guests' wireguard-go in its sandbox.

If the kernel has no WireGuard, wg-quick runs a program of our choice with the interface as its only argument. That
program is wesher, which explains this command's name.
"""

from __future__ import annotations

import os

import click

from wesher.admin.guests.link import choose_socket_user
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.options import GUESTS_FILE, SANDBOX_AVAILABLE
from wesher.common.host.files import read_text
from wesher.common.host.users import choose_guests_user
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.gateway.guests import read_link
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
    start_detached(GUESTS_INTERFACE, choose_guests_user(), choose_socket_user(text), port, sandbox_mode)
