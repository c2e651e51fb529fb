"""`wesher key`: show the cluster keys and who has them, and rotate the key across the mesh.

A rotation has two steps: every node receives the new key, and then every node encrypts with it. The command waits for
all nodes after each step. It can be interrupted and resumed on any node (agent/keys/rotation.py).
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from enum import Enum
from functools import partial
from typing import Final

import click
from click.core import ParameterSource

from wesher.admin.control.command_answers import Key, Keys, ListedKey, ReplacedKey, Rotation, UsedKey
from wesher.admin.control.daemon import Daemon
from wesher.cli.options import OptionType, pass_daemon
from wesher.cli.terminal import MAX_NAMES, POLL_INTERVAL_S, show, show_text, wait_for_nodes
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.host.clock import EPOCH_2020
from wesher.common.output.messages import CommandError
from wesher.common.output.screen import paint
from wesher.common.output.secret import make_output_private
from wesher.common.parsing.bounded_json import to_json
from wesher.common.wording.text import Colour, Name, abbreviate_list, format_duration, format_table
from wesher.launcher.keys import read_key_file


class _Goal(Enum):
    """What a rotation waits for all nodes to do, in the words of its messages."""

    HAVE_KEY = "have the new key"
    USE_KEY = "use the new key"


"""The field of a ListedKey that names the nodes which don't have it, or don't use it yet."""

_MAX_ATTEMPTS: Final = 5
"""How many times to start over when another key supersedes ours. An attacker may have just injected such keys."""

_DURATION_TYPE: Final = OptionType(OPTIONS_BY_NAME["forget-after"])


class _KeyReplacedError(CommandError):
    """Another rotation has superseded our new key."""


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
    answer = daemon.get(Keys)
    if as_json:
        click.echo(json.dumps(to_json(answer), indent=2))
        return

    heading, *rows = _format_key_table(answer)
    show_text("\n".join([paint(heading, Colour.HEADING), *rows]))
    for remark in _list_key_remarks(answer):
        show(remark)


def _format_key_table(answer: Keys) -> Iterator[str]:
    headings = ("KEY", "STATE", "SINCE", "HAVE IT", "USE IT", "EXPIRES IN")
    rows = [_make_key_row(entry, answer) for entry in answer.keys]
    yield from format_table([headings, *rows])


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
        _switch_to_key_file(key_file, daemon)
        return

    try:
        if dry_run:
            _start_rotation(grace, daemon, dry_run=True)
            return
        rotation = _distribute_and_activate_key(grace, without, wait, daemon)
        _wait_for_key(str(rotation.fingerprint), _Goal.USE_KEY, without, wait, daemon)
    except KeyboardInterrupt:
        raise click.ClickException("interrupted; to continue, run the command again on any node") from None
    show(f"done: the old key stays valid for {format_duration(rotation.grace)}")


def _refuse_rotation_options() -> None:
    """Raise UsageError if --key-file comes with an option that it would ignore."""
    context = click.get_current_context()
    for name in ("grace", "dry_run", "without", "wait"):
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--key-file cannot be used with --{name.replace('_', '-')}; pass only one of them")


def _switch_to_key_file(key_file: str, daemon: Daemon) -> None:
    """Replace all of this node's cluster keys with the one in `key_file`."""
    encoded_key = base64.b64encode(read_key_file(key_file)).decode("ascii")
    answer = daemon.post(ReplacedKey, {"cluster_key": encoded_key})
    show(f"this node now has only cluster key {answer.fingerprint}, and cannot talk to nodes that lack it")


def _distribute_and_activate_key(grace: float, without: tuple[str, ...], wait: float, daemon: Daemon) -> Rotation:
    """Start a rotation, wait until the nodes have its key, and tell them to use it. The nodes in `without` are not
    waited for.

    If another key supersedes ours, start over. Raises CommandError after _MAX_ATTEMPTS, or if a node takes too long.
    """
    attempts_left = _MAX_ATTEMPTS
    while True:
        rotation = _start_rotation(grace, daemon, dry_run=False)
        fingerprint = str(rotation.fingerprint)
        try:
            _wait_for_key(fingerprint, _Goal.HAVE_KEY, without, wait, daemon)
            _activate_key(fingerprint, without, wait, daemon)
            return rotation
        except _KeyReplacedError:
            attempts_left -= 1
            if attempts_left == 0:
                raise


def _start_rotation(grace: float, daemon: Daemon, *, dry_run: bool) -> Rotation:
    """Have the daemon start a rotation, or continue an unfinished one, and print which."""
    rotation = daemon.post(Rotation, {"grace": int(grace), "dry_run": dry_run})
    for line in _format_rotation_start(rotation, dry_run=dry_run):
        show(line)
    return rotation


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


def _activate_key(fingerprint: str, without: tuple[str, ...], wait: float, daemon: Daemon) -> None:
    """Tell all nodes to encrypt with this key. The daemon refuses while a node that has just joined lacks it, so retry
    for `wait` seconds. Raises CommandError after that, or if the key is superseded."""
    deadline = time.monotonic() + wait
    while True:
        try:
            daemon.post(UsedKey, {"fingerprint": fingerprint, "without": without})
            return
        except CommandError:
            if time.monotonic() >= deadline:
                raise
            _find_lagging_nodes(fingerprint, _Goal.HAVE_KEY, daemon)  # only to raise if the key is superseded
            time.sleep(POLL_INTERVAL_S)


def _wait_for_key(fingerprint: str, goal: _Goal, skipped: tuple[str, ...], wait: float, daemon: Daemon) -> None:
    """Show progress until all nodes but the `skipped` ones have reached the `goal`. Raises CommandError after `wait`
    seconds, or if the key is superseded."""
    find_lagging = partial(_find_lagging_nodes, fingerprint, goal, daemon)
    lagging = wait_for_nodes(find_lagging, goal.value, wait, skipped)
    if lagging:
        names = abbreviate_list(lagging, MAX_NAMES)
        raise CommandError(
            f"not all nodes {goal.value} after {format_duration(wait)}: {names}; run the command again to continue, "
            "or skip a node with --without NAME"
        )


def _find_lagging_nodes(fingerprint: str, goal: _Goal, daemon: Daemon) -> tuple[int, tuple[Name, ...]]:
    """Return the size of the mesh and the nodes that haven't reached the `goal` with this key. Raises
    _KeyReplacedError if the key is superseded."""
    answer = daemon.get(Keys)
    for key in answer.keys:
        if key.fingerprint == fingerprint and key.state != "replaced":  # a replaced key is never used again
            lagging = key.without if goal is _Goal.HAVE_KEY else key.not_using
            return answer.size, lagging
    raise _KeyReplacedError(f"another rotation has replaced key {fingerprint}; see: sudo wesher key list")
