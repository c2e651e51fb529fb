"""`wesher key`: show the cluster keys and the members that have them, and replace the cluster key on all members.

`rotate` has two steps. First every member gets the new key, and then every member encrypts with it. After each step,
the command waits for all members. The operator can interrupt it, and repeat it on any node (agent/keys/rotation.py).
"""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Final, Literal

import click

from wesher.bounded_json import to_json
from wesher.cli.options import OptionType, pass_daemon
from wesher.cli.terminal import MAX_NAMES, POLL_INTERVAL_S, await_members
from wesher.control.answers import Key, Keys, ReplacedKey, Rotation, UsedKey
from wesher.control.daemon import Daemon
from wesher.host.clock import EPOCH_2020
from wesher.launcher.keys import read_key_file
from wesher.messages import CommandError
from wesher.options import OPTIONS_BY_NAME
from wesher.owner.mesh import OwnedMesh, open_mesh
from wesher.text import Name, abbreviate_list, format_duration, format_table

_Lacking = Literal["without", "not_sealing"]
"""The field of a key with the members that lack it, or do not use it."""

_MAX_ATTEMPTS: Final = 5
"""New keys that the command tries, if other keys replace them. An attacker may have sent such keys just before."""

_DURATION_TYPE: Final = OptionType(OPTIONS_BY_NAME["forget-after"])

owner_key_option: Final = click.option(
    "--owner-key",
    metavar="FILE",
    help="Sign with this private key of the mesh's owner. For a .pub file, ssh-agent signs. The default is "
    "~/.ssh/wesher of the user who called sudo.",
)

wait_option: Final = click.option(
    "--wait",
    metavar="TIME",
    type=_DURATION_TYPE,
    default="120",
    show_default=True,
    help="Wait for the members at most this many seconds, or a time such as 5m.",
)

_KEY_STATE_LABELS: Final = {"seals": "in use", "coming": "not used yet", "going": "replaced"}
"""The texts for the field `part` of each key in the answer to GET /keys."""


class _KeyReplacedError(CommandError):
    """Another key has replaced the new one."""


@click.group()
def key() -> None:
    """The cluster key encrypts the gossip, and all nodes of a mesh share it."""


@key.command("show")
@click.option("--json", "as_json", is_flag=True, help="Print the answer as JSON.")
@pass_daemon
def key_show(as_json: bool, daemon: Daemon) -> None:
    """Print the cluster key.

    The command needs root or the agent's group.
    """
    answer = to_json(daemon.get(Key))
    click.echo(json.dumps(answer) if as_json else answer["cluster_key"])


@key.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the answer as JSON.")
@pass_daemon
def key_list(as_json: bool, daemon: Daemon) -> None:
    """Show which members have which key.

    The list has the fingerprints of the keys, and does not reveal them. The command needs root or the agent's group.
    """
    answer = daemon.get(Keys)
    click.echo(json.dumps(to_json(answer), indent=2) if as_json else "\n".join(format_key_list(answer)))


def format_key_list(answer: Keys) -> Iterator[str]:
    """Yield the lines of `wesher key list`: a table of the keys, then the members that lack a key, and the Go nodes."""
    rows = [("KEY", "IS", "SINCE", "HAVE IT", "USE IT", "DROPPED IN")]
    for entry in answer.keys:
        users = answer.size - len(entry.not_sealing) - len(answer.go)
        holders = "?" if entry.untold else answer.size - len(entry.without) - len(answer.go)
        rows.append(
            (
                entry.fingerprint,
                _KEY_STATE_LABELS[entry.part],
                "the beginning"
                if entry.epoch is None
                else f"{datetime.fromtimestamp(EPOCH_2020 + entry.epoch, UTC):%Y-%m-%d %H:%M} UTC",
                f"[{holders}/{answer.size}]",
                f"[{users}/{answer.size}]",
                "-" if entry.seconds_left is None else format_duration(entry.seconds_left),
            )
        )
    yield from format_table(rows)
    for entry in answer.keys:
        if entry.without and entry.part != "going":
            yield f"members without key {entry.fingerprint}: {abbreviate_list(entry.without, MAX_NAMES)}"
    if answer.go:
        names = abbreviate_list(answer.go, MAX_NAMES)
        yield f"Go nodes, alive or remembered, that cannot change their key: {names}"


@key.command("rotate")
@click.option(
    "--grace",
    metavar="TIME",
    type=_DURATION_TYPE,
    default="72h",
    show_default=True,
    help="Accept the former key for this many seconds, or for a time such as 3d. If a member is missing, its key is "
    "accepted until it is back or forgotten.",
)
@click.option("--dry-run", is_flag=True, help="Show what the command would do, and change nothing.")
@click.option(
    "--without",
    metavar="NAME",
    multiple=True,
    help="Do not wait for this member.",
)
@wait_option
@owner_key_option
@click.option(
    "--key-file",
    metavar="FILE",
    help="Replace the key on this node only, at once, by the one in FILE. If a key has leaked, do this on every node.",
)
@pass_daemon
def key_rotate(
    grace: float,
    dry_run: bool,
    without: tuple[str, ...],
    wait: float,
    owner_key: str | None,
    key_file: str | None,
    daemon: Daemon,
) -> None:
    """Replace the cluster key on all members.

    First all members get a new key, then all use it. They accept the former key for the time of --grace. If the command
    is interrupted, run it again on any node.

    In a mesh with an owner, the owner signs the new key. Then only signed members get it, and the former key is not
    accepted for longer than two minutes.

    Without an owner, an attacker who has the former key can read the new one too. So if the key has leaked, write a new
    one into a file, and give --key-file on every node.

    The command needs root or the agent's group.
    """
    if key_file is not None:
        if dry_run or without:
            raise click.UsageError("--key-file cannot be used with --dry-run or --without; give only one of them")
        text = base64.b64encode(read_key_file(key_file)).decode("ascii")
        name = str(daemon.post(ReplacedKey, {"cluster_key": text}).fingerprint)
        click.echo(f"this node now has only cluster key {name}, and no contact with nodes that do not have it")
        return
    if owner_key is not None or daemon.settings.get_text("owner"):
        _order_key(open_mesh(owner_key, daemon), without, wait, dry_run=dry_run)
        return
    arguments = {"grace": int(grace), "dry_run": dry_run}
    try:
        for attempts_left in reversed(range(_MAX_ATTEMPTS)):
            rotation = daemon.post(Rotation, arguments)
            for line in _format_rotation_start(rotation, dry_run=dry_run):
                click.echo(line)
            if dry_run:
                return
            name = str(rotation.fingerprint)
            try:
                _wait_for_members(name, "without", "have the new key", without, wait, daemon)
                _activate_key(name, without, wait, daemon)
                break
            except _KeyReplacedError:
                if not attempts_left:
                    raise
        _wait_for_members(name, "not_sealing", "use the new key", without, wait, daemon)
    except KeyboardInterrupt:
        raise click.ClickException("interrupted; to continue, run the command again on any node") from None
    click.echo(f"done: the former key stays valid for {format_duration(rotation.grace)}")


def _order_key(mesh: OwnedMesh, without: tuple[str, ...], wait: float, *, dry_run: bool) -> None:
    """Let the owner sign a new cluster key, and wait until the members use it."""
    if dry_run:
        click.echo("would make a new key, and ask for your signature")
        return
    fingerprint, order = mesh.make_key_order()
    mesh.send(mesh.sign([order]))
    await_ordered_key(fingerprint, mesh, wait, without)


def await_ordered_key(fingerprint: str, mesh: OwnedMesh, wait: float, without: tuple[str, ...] = ()) -> None:
    """Show the progress until all live members use the cluster key that an owner has ordered. Raises CommandError."""
    click.echo(f"new cluster key {fingerprint}")
    late = await_members(
        partial(_find_lagging_members, fingerprint, "not_sealing", mesh.daemon), "use it", wait, without
    )
    if missing := [one.name for one in mesh.read_members() if one.state == "failed"]:
        click.echo(f"members that are away get it when they are back: {abbreviate_list(missing, MAX_NAMES)}")
    if late:
        raise CommandError(
            f"{abbreviate_list(late, MAX_NAMES)} did not use the new key within {format_duration(wait)}; they get it "
            "as soon as they can, see: sudo wesher key list"
        )


def _format_rotation_start(answer: Rotation, *, dry_run: bool) -> Iterator[str]:
    name, grace = answer.fingerprint, format_duration(answer.grace)
    if answer.new:
        yield f"would make a new key; the former key stays valid for {grace}" if dry_run else f"new key {name}"
    else:
        would = "would continue" if dry_run else "continuing"
        yield f"{would} with key {name} of an unfinished rotation; the former key stays valid for {grace}"
    if answer.absent:
        names = abbreviate_list(answer.absent, MAX_NAMES)
        yield f"failed members: {names}; they get the key if they return within {grace}"


def _activate_key(name: str, without: tuple[str, ...], wait: float, daemon: Daemon) -> None:
    """Let all members encrypt with the key `name`. If a member without this key has just joined, the daemon refuses. So
    try again for `wait` seconds. Raises CommandError after that, or if another key has replaced this one."""
    deadline = time.monotonic() + wait
    while True:
        try:
            daemon.post(UsedKey, {"fingerprint": name, "without": without})
            return
        except CommandError:
            if time.monotonic() >= deadline:
                raise
            _find_lagging_members(name, "without", daemon)
            time.sleep(POLL_INTERVAL_S)


def _wait_for_members(
    name: str, lacking: _Lacking, what: str, without: tuple[str, ...], wait: float, daemon: Daemon
) -> None:
    """Show the progress until all members except `without` have the key `name`, or use it. `lacking` is the field of
    GET /keys with the missing members, and `what` the text for users. Raises CommandError after `wait` seconds, or if
    another key has replaced this one."""
    find_late = partial(_find_lagging_members, name, lacking, daemon)
    if missing := await_members(find_late, what, wait, without):
        names = abbreviate_list(missing, MAX_NAMES)
        raise CommandError(
            f"not all members {what} after {format_duration(wait)}: {names}; run the command again to continue, or "
            "add --without NAME to exclude one"
        )


def _find_lagging_members(name: str, lacking: _Lacking, daemon: Daemon) -> tuple[int, tuple[Name, ...]]:
    """Return the number of all members, and the names in the field `lacking` of the key `name`. Raises CommandError if
    another key has replaced this one."""
    answer = daemon.get(Keys)
    for key in answer.keys:
        if key.fingerprint == name and key.part != "going":  # a replaced key is never used again
            return answer.size, key.without if lacking == "without" else key.not_sealing
    raise _KeyReplacedError(f"another rotation has replaced key {name}; see: sudo wesher key list")
