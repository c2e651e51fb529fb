"""The QR code of `wesher guest add`, which an independent decoder reads from the terminal's characters."""

from __future__ import annotations

import click

from tests.unit.cli.qr_reader import decode
from wesher.common.output.guest_app import draw_qr_code


def test_a_phone_reads_the_settings_from_the_terminal() -> None:
    """The code fits into a terminal with 80 columns, even if the guest may reach several networks."""
    key = "oqz8W6Tj/8IpN5wzNfcHtpG7yCUmvdnaDhL5INcEbGI="
    text = (
        f"[Interface]\nPrivateKey = {key}\nAddress = 172.31.87.2/32\nMTU = 1280\n\n[Peer]\nPublicKey = {key}\n"
        "Endpoint = gateway-1.office.example.org:51821\nPersistentKeepalive = 25\n"
        "AllowedIPs = 10.0.0.0/8, 192.168.100.0/24, 192.168.101.0/24, 192.168.102.0/24\n"
    )

    drawn = click.unstyle(draw_qr_code(text))

    assert decode(drawn) == text
    assert max(map(len, drawn.splitlines())) < 80
