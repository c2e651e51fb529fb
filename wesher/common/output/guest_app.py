"""A guest's own configuration, as a file or a QR code for the WireGuard app."""

from __future__ import annotations

import io
import os
import re
import sys
from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final, NamedTuple

import click

from privhelper.bounds import Address, Network
from wesher.common.config.guests import DOMAIN, GUEST_MTU_BYTES
from wesher.common.output.messages import CommandError

_KEEPALIVE_S: Final = 25
"""NAT in routers and mobile networks may forget an idle phone after as little as 30 s, and then nothing reaches it."""

_QR_BORDER_MODULES: Final = 2  # half of what the standard asks for, which phones still manage

FILE_NAME_RULE: Final = "up to 15 letters, digits and dashes, followed by .conf"

# The apps name the tunnel after its file. wg-quick and Android set the length, and Windows refuses its device names.
_MAX_TUNNEL_NAME_LENGTH: Final = 15
_FILE_NAME: Final = re.compile(rf"[A-Za-z0-9_=+.-]{{1,{_MAX_TUNNEL_NAME_LENGTH}}}\.conf")
_WINDOWS_DEVICE: Final = re.compile(r"(con|prn|aux|nul|com[1-9]|lpt[1-9])\.", re.IGNORECASE)


class AppSettings(NamedTuple):
    """What a guest's WireGuard app needs. `peer_key` and `endpoint` are those of the serving node. `private_key` is ""
    if only the device has it."""

    private_key: str
    address: Address
    peer_key: str
    endpoint: str
    reach: Sequence[Network]
    name_server: Address | None
    has_exit: bool

    def format(self) -> str:
        """Return the settings as a configuration file of wg-quick."""
        allowed_ips = ", ".join(str(network) for network in self._list_routed_networks())
        key_line = (
            f"PrivateKey = {self.private_key}" if self.private_key else "# Keep the device's own PrivateKey here."
        )

        lines = ["[Interface]", key_line, f"Address = {ip_network(self.address)}", f"MTU = {GUEST_MTU_BYTES}"]
        if self.name_server:
            lines.append(f"DNS = {self.name_server}, {DOMAIN}")
        lines += [
            "",
            "[Peer]",
            f"PublicKey = {self.peer_key}",
            f"Endpoint = {self.endpoint}",
            f"AllowedIPs = {allowed_ips}",
            f"PersistentKeepalive = {_KEEPALIVE_S}",
        ]
        return "\n".join(lines) + "\n"

    def _list_routed_networks(self) -> list[Network]:
        """Return the networks that the guest sends through the tunnel."""
        if self.has_exit:  # the exit carries no IPv6, but that must not go around the tunnel
            return [ip_network("0.0.0.0/0"), ip_network("::/0")]
        networks = list(self.reach)
        if self.name_server:
            networks.append(ip_network(self.name_server))
        return networks


def is_importable(path: str) -> bool:
    """Return whether wg-quick and all the official apps accept a file of this name."""
    name = os.path.basename(path)
    return bool(_FILE_NAME.fullmatch(name)) and not _WINDOWS_DEVICE.match(name)


def suggest_file_name(guest: str) -> str:
    """Return a name for the guest's file that every app accepts."""
    name = f"{guest[:_MAX_TUNNEL_NAME_LENGTH]}.conf"
    return name if is_importable(name) else "mesh.conf"


def draw_qr_code(text: str) -> str:
    """Return the QR code of `text`. Each character holds two modules, one above the other, and the colours are
    independent of the terminal's theme."""
    import segno  # noqa: PLC0415 - slow, and only needed on a terminal

    drawn = io.StringIO()
    segno.make(text, error="l").terminal(drawn, border=_QR_BORDER_MODULES, compact=True)
    return "\n".join(click.style(line, fg="bright_white", bg="black") for line in drawn.getvalue().splitlines())


def draw_qr_code_for_terminal(text: str) -> str:
    """Return a blank line and the QR code. Raises CommandError if the terminal is too narrow for it."""
    picture = draw_qr_code(text)
    first_line, _, _ = picture.partition("\n")
    width = len(click.unstyle(first_line))
    columns = os.get_terminal_size(sys.stdout.fileno()).columns  # 0 if it is unknown
    if 0 < columns < width:
        raise CommandError(f"the QR code needs {width} columns, but this terminal has {columns}; make it wider")
    return f"\n{picture}"
