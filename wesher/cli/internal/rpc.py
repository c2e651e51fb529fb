"""`wesher rpc`: this node's side of wesher-owner (admin/rpc/requests.py)."""

from __future__ import annotations

import sys

import click

from wesher.admin.rpc.forking import fork_for_each_request
from wesher.admin.rpc.requests import answer, decode_request
from wesher.common.rpc import protocol


@click.command(hidden=True)
@click.option("--unit", default="wesher", metavar="NAME", help="The service that the request is about.")
@click.option("--lasting", "is_lasting", is_flag=True, help="Answer one request after another.")
def rpc(unit: str, *, is_lasting: bool) -> None:
    """Answers a request of wesher-owner."""
    data = fork_for_each_request() if is_lasting else sys.stdin.buffer.read(protocol.MAX_BYTES)
    try:
        request = decode_request(data)
    except ValueError:
        raise click.UsageError("this version does not understand the request; upgrade it") from None

    encoded = protocol.encode(answer(unit, request)).decode("ascii")
    click.echo(f"\n{encoded}", nl=False)  # a login's greeting may precede this, and lack its last newline
