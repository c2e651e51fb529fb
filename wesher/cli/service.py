"""`wesher service`: steps that the systemd units run. They aren't meant to be typed, so the help leaves them out."""

from __future__ import annotations

import click

from wesher.joining.units import block_known_addresses, refresh_helper


@click.group(hidden=True)
def service() -> None:
    """Run a step of the systemd units."""


@service.command()
def block() -> None:
    """Block the addresses of known nodes and the accepted subnets."""
    block_known_addresses()


@service.command()
@click.argument("unit")
def refresh(unit: str) -> None:
    """Restart UNIT's helper if its settings have changed."""
    refresh_helper(unit, click.echo)
