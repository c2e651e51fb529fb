"""`wesher identity`: this node's side of `wesher-owner rename` and `wesher-owner address`.

The login that asks for the change may run through the tunnels that are about to go down. So the command returns as soon
as everything is signed, and a child carries out the trial (settings/identity.py). The script then polls, at the new
address if need be, and the node keeps its new identity only once such a poll has arrived. That proves what no test on
the node can: that the owner can still log in. Each poll prints these lines:

    state trying|settled              the other lines only follow once it is settled
    node NAME
    address ADDRESS
    key KEY                           only with an owner
    failure TEXT                      if the last change since boot was rolled back
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

import click

from privhelper.addressing import derive
from wesher.cli.options import pass_daemon
from wesher.cli.setup.set import find_service, refuse_overridden
from wesher.control.answers import NodeStatus
from wesher.control.command_answers import MemberList
from wesher.control.daemon import Daemon
from wesher.host.files import read_text, write_file
from wesher.host.instance import Settings
from wesher.host.signals import ignore_signals
from wesher.host.systemd import NoUnit
from wesher.launcher.approved_name import read_public_key
from wesher.messages import CommandError, UserError
from wesher.options import parse_accepted_routes, parse_access_rules
from wesher.owner.identity import find_signed_address, sign_change
from wesher.owner.mesh import encode_key, open_mesh
from wesher.settings.changes import apply_changes, check_changes, parse_changes
from wesher.settings.clients import list_clients, list_contacted, list_tracked_clients
from wesher.settings.file import SettingsFile
from wesher.settings.identity import Approval, Baseline, IdentityTrial, check_is_free, prepare_record, retire_loser
from wesher.settings.identity_record import Identity
from wesher.settings.renaming import Loss, Renaming
from wesher.settings.service import undo_abandoned_trial

CONFIRM_TIMEOUT_S: Final = 60.0
"""How long a working node waits for the owner. The script may first have to give up on a login at the old address."""

_HANDOVER_S: Final = 1.0  # for the command's exit status to get through the tunnel
_POLL_INTERVAL_S: Final = 0.2

_UNIT: Final = "wesher"

EXIT_LOSES_ACCESS: Final = 4
EXIT_CUTS_CONNECTION: Final = 6


@click.command(hidden=True)
@click.argument("old")
@click.argument("new")
@pass_daemon
def check_rename(old: str, new: str, daemon: Daemon) -> None:
    """Tells wesher-owner what the node OLD would lose here if it were called NEW."""
    clients = [*list_clients(), *list_tracked_clients()]  # while we are root
    own, members, settings = daemon.get(NodeStatus).node, daemon.get(MemberList).members, daemon.settings
    if settings.find("interface") is None:
        raise CommandError("cannot read the access rules from the helper; check that it is running")
    node = next((one for one in members if one.name.raw == old and one.state != "revoked"), None)
    if node is None or node.name == own.name:
        return
    renaming, losses = Renaming(node, new), list[Loss]()
    if allow := settings.find("allow"):
        clients = [client for client in clients if client.port != own.gossip_addr.port]  # no rule applies to that
        losses += renaming.list_lost_access(parse_access_rules(allow), clients)
    if accepted := settings.find("accept-routes"):
        losses += renaming.list_lost_routes(parse_accepted_routes(accepted), members, list_contacted(own.overlay_addr))
    if losses:
        click.echo("\n".join(loss.text for loss in losses))
        sys.exit(EXIT_CUTS_CONNECTION if any(loss.cuts_connection for loss in losses) else EXIT_LOSES_ACCESS)


@click.command(hidden=True)
@click.argument("setting", required=False, metavar="[node-name=NAME|address=ADDRESS]")
@click.option("--confirm", is_flag=True, help="Let the node keep the identity that it is trying.")
def identity(setting: str | None, confirm: bool) -> None:
    """Starts a change of this node's name or address for wesher-owner, or reports on it."""
    file = SettingsFile.of_service(_UNIT)
    try:
        if setting is None:
            click.echo("\n".join(_report(file, confirm=confirm)))
        else:
            _begin(file, setting)
    except (ValueError, NoUnit) as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"cannot change {error.filename or file.path}: {error.strerror}; fix that") from None


def _read_settings(file: SettingsFile) -> Settings:
    service = find_service(_UNIT)
    if service is None:
        raise CommandError("systemd doesn't run wesher here; see docs/reference/keys.md#without-the-script")
    refuse_overridden(service, file, parse_changes(("node-name=", "address=")))
    return service.options


def _get_daemon(settings: Settings) -> Daemon:
    return Daemon(settings.get_text("runtime-dir"), settings.get_text("interface"))


def _begin(file: SettingsFile, setting: str) -> None:
    """The owner may take long to answer, or never do so, which is why the lock comes after the signatures."""
    previous, settings = file.read(), _read_settings(file)
    daemon, changes = _get_daemon(settings), parse_changes([setting])
    options, node = check_changes(settings.variables, changes), daemon.get(NodeStatus).node
    if (old_name := daemon.settings.find("node-name")) is None:
        raise CommandError("cannot read this node's name from the helper; check that it is running")
    name = options.node_name if "WESHER_NODE_NAME" in changes and options.node_name else old_name
    check_is_free(daemon, name, options.address)
    old, new, approval = Identity(old_name), Identity(name), None
    address = options.address or derive(options.overlay_net, name.encode("ascii"), 0)
    if options.owner:
        mesh = open_mesh("-", daemon)
        current = find_signed_address(mesh)
        address = options.address or current  # a rename keeps it, for the sake of firewalls and open connections
        changes |= parse_changes((f"node-name={name}", f"address={address}"))
        check_changes(settings.variables, changes)
        signed = sign_change(mesh, name, address)
        old = Identity(mesh.own_name, mesh.own_key, signed.old_revocation)
        new = Identity(name, signed.public_key, signed.new_revocation)
        approval = Approval(signed.key, signed.certificate)
    with file.locked(on_wait=lambda: None):
        undo_abandoned_trial(_UNIT, file, click.echo)
        clients = [client for client in list_clients() if str(client.port) != settings.get_text("cluster-port")]
        before = Baseline.take(daemon, clients)
        if (file.read(), before.node.public_key) != (previous, node.public_key):
            raise CommandError("another command has changed this node meanwhile; try again")
        trial = IdentityTrial(_UNIT, file, daemon, before, prepare_record(file, settings, old, new), approval)
        click.echo(f"address {address}")  # where to look for this node
        _detach(file, partial(trial.run, apply_changes(previous, changes), confirm=partial(_await_owner, file)))


def _detach(file: SettingsFile, run: Callable[[], None]) -> None:
    """Call `run` in a child that outlives the login, and shares the caller's lock."""
    write_file(_locate_failure(file), b"the change was interrupted, and the previous settings are back", durable=False)
    ignore_signals()
    parent = os.getpid()
    if os.fork():
        return
    try:
        os.setsid()
        nowhere = os.open(os.devnull, os.O_RDWR)
        for fd in range(3):
            os.dup2(nowhere, fd)
        while os.getppid() == parent:
            time.sleep(_POLL_INTERVAL_S)
        time.sleep(_HANDOVER_S)
        run()
        os.unlink(_locate_failure(file))
    except (UserError, OSError) as error:
        write_file(_locate_failure(file), str(error).encode(), durable=False)
    finally:
        os._exit(0)


def _await_owner(file: SettingsFile) -> str:
    """Return "" once a poll has deleted the question."""
    question, deadline = _locate_question(file), time.monotonic() + CONFIRM_TIMEOUT_S
    write_file(question, b"", durable=False)
    while os.path.exists(question) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
    try:
        os.unlink(question)
    except FileNotFoundError:
        return ""
    return "the tunnels work, but the owner did not log in again; check sshd's ListenAddress and the firewall"


def _report(file: SettingsFile, *, confirm: bool) -> list[str]:
    if confirm:
        with suppress(FileNotFoundError):
            os.unlink(_locate_question(file))
    if not file.is_on_trial:  # a start wouldn't undo an abandoned trial while we had the lock
        with suppress(BlockingIOError), file.locked(None):
            if not file.is_on_trial:
                return [*_describe_settled(file)]
    return ["state trying"]


def _describe_settled(file: SettingsFile) -> Iterator[str]:
    """The caller must hold the lock. Whoever sees these lines may count on a revocation being under way."""
    settings = _read_settings(file)
    node = _get_daemon(settings).get(NodeStatus).node
    if settings.get_text("owner"):
        retire_loser(file)
        public_key = read_public_key(settings.get_text("key-dir"), settings.get_text("interface"))
        yield f"key {encode_key(public_key or b'')}"  # not the agent's word, since the script revokes the other key
    yield from ("state settled", f"node {node.name}", f"address {node.overlay_addr}")
    if failure := read_text(_locate_failure(file)):
        yield f"failure {failure}"


def _locate_question(file: SettingsFile) -> str:
    return f"{file.lock_path}.question"


def _locate_failure(file: SettingsFile) -> str:
    return f"{file.lock_path}.failure"
