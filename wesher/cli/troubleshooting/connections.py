"""The commands `wesher connections` and `wesher whois`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import click

from wesher.admin.connections.search import describe_address, search
from wesher.cli.options import complete_service
from wesher.cli.terminal import show, show_table
from wesher.common.config.options import parse_name_pattern
from wesher.common.connections import wording
from wesher.common.connections.arguments import Destination, find_address
from wesher.common.connections.entries import SearchRecord
from wesher.common.host import clock
from wesher.common.host.deadlines import parse_start
from wesher.common.wording.text import Name

_unit: Final = click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="The installed service to ask about.",
    shell_complete=complete_service,
)


@click.command()
@click.option("--from", "source", metavar="NAME", default="", help="Only this node, guest, pattern or address.")
@click.option("--to", "target", metavar="[ADDR][:PORT]", default="", help="Only this address or port, as in :22.")
@click.option("--since", metavar="TIME", default="24h", show_default=True, help="A duration such as 7d, or a date.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@_unit
def connections(*, source: str, target: str, since: str, as_json: bool, unit: str) -> None:
    """Lists what the access rules have admitted and refused and, on a hub, when each guest was connected. Any period
    that the record doesn't cover is listed as a gap.

    Needs root.
    """
    now = int(clock.wall())
    try:
        question = _make_question(source, Destination.parse(target), parse_start(since, now))
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    excerpt = search(unit, question)

    if as_json:
        period = wording.to_json_period(question.since, now, is_complete=not excerpt.gaps)
        lists = {
            "connections": [wording.to_public_json(entry) for entry in excerpt.connections],
            "visits": [wording.to_public_json(entry) for entry in excerpt.visits],
            "gaps": [wording.to_public_json(entry) for entry in excerpt.gaps],
        }
        click.echo(json.dumps(period | lists, indent=2))
        return

    _show_paragraph(wording.CONNECTION_HEADINGS, [wording.to_row(entry) for entry in excerpt.connections])
    _show_paragraph(wording.VISIT_HEADINGS, [wording.to_row(entry) for entry in excerpt.visits])
    _show_paragraph(wording.GAP_HEADINGS, [wording.to_row(entry) for entry in excerpt.gaps])
    show(wording.conclude("this node", question.since, now, excerpt.connections, excerpt.gaps))


def _make_question(source: str, destination: Destination, since: int) -> SearchRecord:
    """Raises ValueError if `source` is invalid, or the `destination` has a name."""
    if destination.name:
        raise ValueError(f"{destination.name!r} is not an address; for a port, write --to :PORT")
    if source.startswith("@"):
        raise ValueError("only the mesh file has groups; run: wesher-owner connections")

    address = find_address(source)
    sources: tuple[Name, ...] | None = None
    if source:
        sources = () if address else (Name(parse_name_pattern(source)),)
    return SearchRecord(
        since=since,
        sources=sources,
        addresses=(address,) if address else (),
        destination=destination.address,
        port=destination.port,
        protocol=destination.protocol,
    )


def _show_paragraph(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if rows:
        show_table([headings, *rows])
        click.echo()


@click.command()
@click.argument("address")
@_unit
def whois(address: str, unit: str) -> None:
    """Prints the name and the kind, as in `web1 (node)`. If nobody has ADDRESS any more, the record of connections may
    still know who had it last. Otherwise the exit status is 1.

    Needs root.
    """
    parsed = find_address(address)
    if parsed is None:
        raise click.UsageError(f"{address!r} is not an IP address; for the address of a node, run: wesher ip NAME")
    click.echo(describe_address(unit, parsed))
