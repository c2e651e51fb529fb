"""`wesher key`: show the cluster keys and who has them, and rotate the key across the mesh."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Final

import click
from click.core import ParameterSource

from wesher.admin.control.command_answers import Key, Keys, ListedKey, Rotation
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.keys import MAX_NAMES, KeyRotation, replace_key, start_rotation
from wesher.cli.options import OptionType, pass_daemon
from wesher.cli.terminal import show, show_progress, show_table
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.host.clock import EPOCH_2020
from wesher.common.output.secret import make_output_private
from wesher.common.parsing.bounded_json import to_json
from wesher.common.wording.text import abbreviate_list, format_duration

_DURATION_TYPE: Final = OptionType(OPTIONS_BY_NAME["forget-after"])


@click.group()
def key() -> None:
    """The cluster key encrypts the gossip, and all nodes of a mesh share it."""


@key.command("show")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_daemon
def key_show(*, as_json: bool, daemon: Daemon) -> None:
    """Print the cluster key.

    Needs root or the agent's group.
    """
    make_output_private()
    drop_root(daemon)
    answer = to_json(daemon.get(Key))
    if as_json:
        click.echo(json.dumps(answer))
    else:
        click.echo(answer["cluster_key"])


@key.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_daemon
def key_list(*, as_json: bool, daemon: Daemon) -> None:
    """Show which nodes have which key.

    Keys appear as fingerprints, which don't reveal them. Needs root or the agent's group.
    """
    drop_root(daemon)
    answer = daemon.get(Keys)
    if as_json:
        click.echo(json.dumps(to_json(answer), indent=2))
        return

    headings = ("KEY", "STATE", "SINCE", "HAVE IT", "USE IT", "EXPIRES IN")
    show_table([headings, *(_make_key_row(entry, answer) for entry in answer.keys)])
    for remark in _list_key_remarks(answer):
        show(remark)


def _list_key_remarks(answer: Keys) -> Iterator[str]:
    """Yield the lines below the table of keys: the nodes that lack a key, and any Go nodes."""
    for entry in answer.keys:
        if entry.without and entry.state != "replaced":
            yield f"nodes without key {entry.fingerprint}: {abbreviate_list(entry.without, MAX_NAMES)}"
    if answer.go_nodes:
        names = abbreviate_list(answer.go_nodes, MAX_NAMES)
        yield f"Go nodes (alive or remembered), which cannot change their key: {names}"


def _make_key_row(entry: ListedKey, answer: Keys) -> tuple[str, ...]:
    """Return a key's row in `wesher key list`. Go nodes count neither as having nor as using it."""
    nodes_that_rotate = answer.size - len(answer.go_nodes)
    using_count = nodes_that_rotate - len(entry.not_using)
    having_count = "?" if entry.unknown else nodes_that_rotate - len(entry.without)

    if entry.epoch is None:
        since = "the start"
    else:
        created_at = datetime.fromtimestamp(EPOCH_2020 + entry.epoch, UTC)
        since = f"{created_at:%Y-%m-%d %H:%M} UTC"

    return (
        entry.fingerprint,
        entry.state.replace("_", " "),
        since,
        f"[{having_count}/{answer.size}]",
        f"[{using_count}/{answer.size}]",
        "-" if entry.seconds_left is None else format_duration(entry.seconds_left),
    )


@key.command("rotate")
@click.option(
    "--grace",
    metavar="TIME",
    type=_DURATION_TYPE,
    default="72h",
    show_default=True,
    help="How long to keep accepting the old key, in seconds or as a duration such as 3d. A missing node's key is "
    "accepted until the node returns or is forgotten.",
)
@click.option("--dry-run", is_flag=True, help="Show what would happen without changing anything.")
@click.option(
    "--without",
    metavar="NAME",
    multiple=True,
    help="Do not wait for this node. May be repeated.",
)
@click.option(
    "--wait",
    metavar="TIME",
    type=_DURATION_TYPE,
    default="120",
    show_default=True,
    help="How long to wait for the other nodes, in seconds or as a duration such as 5m.",
)
@click.option(
    "--key-file",
    metavar="FILE",
    help="Switch this node alone to the key in FILE, immediately. If a key has leaked, do this on every node.",
)
@pass_daemon
def key_rotate(
    *,
    grace: float,
    dry_run: bool,
    without: tuple[str, ...],
    wait: float,
    key_file: str | None,
    daemon: Daemon,
) -> None:
    """Replace the cluster key on all nodes.

    Every node first receives the new key and then switches to it, while still accepting the old one for the --grace
    period. If the command is interrupted, run it again on any node.

    Anyone who has the old key can read the new one too. So if the key has leaked, write a new one to a file and pass it
    with --key-file on every node.

    In a mesh with an owner, the cluster key admits nobody, so there is no rotation. Use `wesher-owner revoke`.

    Needs root or the agent's group.
    """
    if key_file is not None:
        _refuse_rotation_options()
        fingerprint = replace_key(daemon, key_file).fingerprint
        show(f"this node now has only cluster key {fingerprint}, and cannot talk to nodes that lack it")
        return

    def show_start(rotation: Rotation) -> None:
        for line in _format_rotation_start(rotation, dry_run=dry_run):
            show(line)

    drop_root(daemon)
    try:
        if dry_run:
            show_start(start_rotation(daemon, grace, dry_run=True))
            return
        show_lines = partial(show_progress, is_terminal=sys.stdout.isatty())
        rotation = KeyRotation(daemon, without, wait, show_start, show_lines).run(grace)
    except KeyboardInterrupt:
        raise click.ClickException("interrupted; to continue, run the command again on any node") from None
    show(f"done: the old key stays valid for {format_duration(rotation.grace)}")


def _refuse_rotation_options() -> None:
    """Raise UsageError if --key-file comes with an option that it would ignore."""
    context = click.get_current_context()
    for name in ("grace", "dry_run", "without", "wait"):
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--key-file cannot be used with --{name.replace('_', '-')}; pass only one of them")


def _format_rotation_start(answer: Rotation, *, dry_run: bool) -> Iterator[str]:
    """Yield the lines that name the rotation's key, and the failed nodes that can't receive it yet."""
    grace = format_duration(answer.grace)
    if not answer.new:
        verb = "would continue" if dry_run else "continuing"
        yield f"{verb} with key {answer.fingerprint} from an unfinished rotation; the old key stays valid for {grace}"
    elif dry_run:
        yield f"would generate a new key; the old key stays valid for {grace}"
    else:
        yield f"new key {answer.fingerprint}"

    if answer.failed:
        names = abbreviate_list(answer.failed, MAX_NAMES)
        yield f"failed nodes: {names}; they will get the key if they return within {grace}"
