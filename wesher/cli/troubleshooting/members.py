"""The command `wesher members`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Final

import click

from wesher.admin.control.command_answers import ListedMember, MemberList
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.control.public_answers import PublicMember, PublicView
from wesher.cli.options import pass_daemon
from wesher.cli.tables import URGENCY, format_age, format_ranked_table
from wesher.cli.terminal import render, show_text
from wesher.common.parsing.bounded_json import to_json
from wesher.common.wording.text import (
    Line,
    format_duration,
)

_MEMBERS_COLUMNS: Final = ("NODE", "STATE", "ADDRESS", "GOSSIP", "VERSION", "KEY", "SINCE", "SEEN", "OWNER")
_MEMBERS_PRIORITY: Final = ("NODE", "STATE", "OWNER", "VERSION", "SEEN", "ADDRESS", "GOSSIP", "SINCE", "KEY")

_SHOWN_KEY_CHARS: Final = 8
"""Enough of a public key to tell nodes apart, and to find it in the output of wg(8)."""


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_daemon
def members(*, as_json: bool, daemon: Daemon) -> None:
    """Lists this node and every node it remembers. `kept` means that the tunnel to a failed node is still in place.

    Any user can run this, but only root and the agent's group see keys and gossip addresses.
    """
    drop_root(daemon)
    answer = daemon.get_or_public_view(MemberList)
    if as_json:
        show_text(json.dumps({"members": to_json(answer.members)}, indent=2))
    else:
        show_text(render(answer, format_members))


def format_members(answer: MemberList | PublicView, max_width: int | None = None) -> Iterator[Line]:
    """Yield the lines of `wesher members`. `max_width` is the terminal's width, if there is one."""
    columns = list(_MEMBERS_COLUMNS)
    has_owner = any(member.approved is not None for member in answer.members)
    if not has_owner:
        columns.remove("OWNER")
    if not isinstance(answer, MemberList):  # the public view lacks these
        columns.remove("GOSSIP")
        columns.remove("KEY")

    rows = [(URGENCY[member.state], _make_member_row(member, columns)) for member in answer.members]
    return format_ranked_table(columns, _MEMBERS_PRIORITY, rows, max_width)


def _make_member_row(member: ListedMember | PublicMember, columns: Iterable[str]) -> tuple[str, ...]:
    """Return the member's cells for these `columns`."""
    cells = {
        "NODE": str(member.name),
        "STATE": f"{member.state}, kept" if member.retained else member.state,
        "ADDRESS": str(member.overlay_addr or "-"),
        "VERSION": member.version or "-",
        "SINCE": "-" if member.since_s is None else format_duration(member.since_s),
        "SEEN": _format_last_seen(member),
        "OWNER": _format_approval(member),
    }
    if isinstance(member, ListedMember):
        cells["GOSSIP"] = "behind NAT" if member.is_hidden else str(member.gossip_addr or "-")
        cells["KEY"] = (member.public_key or "-")[:_SHOWN_KEY_CHARS]
    return tuple(cells[column] for column in columns)


def _format_approval(member: ListedMember | PublicMember) -> str:
    if member.state == "revoked":
        return "-"
    if not member.approved:
        return "unapproved"
    return "approved" if member.token is None else "token"


def _format_last_seen(member: ListedMember | PublicMember) -> str:
    """Return when the member was last alive, such as `now` or `5m ago`, or `-` if that is unknown."""
    if member.state in ("alive", "suspect"):
        return "now"
    return format_age(member.last_seen_s)
