"""This node's side of `wesher-owner rename` and `wesher-owner address`.

With an owner, `prepare` first makes a new key for them to sign. The login that then asks for the change may run through
the tunnels that are about to go down, so `begin` returns at once, and a child carries out the trial
(settings/identity.py). wesher-owner polls, at the new address if need be, and the node keeps its new identity only once
such a poll has arrived. That proves what no test on the node can: that the owner can still log in.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import ListedMember, MemberList
from wesher.admin.control.daemon import drop_root
from wesher.admin.rpc.facts import read_own_settings
from wesher.admin.settings.clients import list_clients, list_contacted, list_tracked_clients
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity import (
    Approval,
    IdentityBaseline,
    IdentityTrial,
    check_is_free,
    prepare_record,
    retire_loser,
)
from wesher.admin.settings.identity_record import Identity
from wesher.admin.settings.planning import find_service, get_daemon, refuse_overridden
from wesher.admin.settings.renaming import Renaming
from wesher.admin.settings.service import undo_abandoned_trial
from wesher.common.admission.encoding import parse_public_key
from wesher.common.config.changes import apply_changes, check_changes, parse_changes
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions
from wesher.common.host.files import read_text, write_file
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import CommandError, UserError
from wesher.common.policy.policy import Policy
from wesher.common.rpc import protocol
from wesher.common.rpc.key_proof import prove_possession
from wesher.common.rpc.protocol import (
    ChangeIdentity,
    CheckRename,
    GetIdentity,
    Losses,
    NewKeys,
    PrepareIdentity,
    Trying,
)
from wesher.common.waiting import FOREVER, pause, retry
from wesher.common.wire.envelope import GossipKey
from wesher.common.wording.text import Name
from wesher.launcher.identity.approved_name import read_public_key
from wesher.launcher.identity.keys import NodeKeys, encode_node_key, make_node_key
from wesher.warden.addressing import derive
from wesher.warden.owner import certificate_statement, is_signed, revocation_statement

CONFIRM_TIMEOUT_S: Final = 60.0
"""How long a working node waits for the owner, who may first have to give up on a login at the old address."""

_HANDOVER_S: Final = 1.0  # for the command's answer to get through the tunnel
_POLL_INTERVAL_S: Final = 0.2


class _Change(NamedTuple):
    """Both identities of a trial. In a mesh with an owner, they have revocations, and the new one has an `approval`."""

    old: Identity
    new: Identity
    approval: Approval | None = None


def check_rename(unit: str, request: CheckRename) -> Losses:
    """Return the access and the routes that would be lost on this node if another node, `request.old`, were renamed to
    `request.new`. Raises CommandError if the helper is down."""
    clients = [*list_clients(), *list_tracked_clients()]  # needs root
    daemon = get_daemon(read_own_settings(unit))
    drop_root(daemon)

    this_node = daemon.get(NodeStatus).node
    members = daemon.get(MemberList).members
    settings = daemon.settings
    if settings.find("interface") is None:
        raise CommandError("cannot read the access rules from the helper; check that it is running")

    renamed = _find_member(members, request.old)
    if renamed is None or renamed.name == this_node.name:
        return Losses()
    renaming = Renaming(renamed, request.new.raw)

    policy = Policy.of(settings.recall_all())
    clients = [client for client in clients if client.port != this_node.gossip_addr.port]  # no rule applies to gossip
    losses = [
        *renaming.list_lost_access(policy, clients),
        *renaming.list_lost_routes(policy.accepted, members, list_contacted(this_node.overlay_addr)),
    ]
    return Losses(
        texts=tuple(loss.text for loss in losses),
        cuts_connection=any(loss.cuts_connection for loss in losses),
    )


def _find_member(members: Iterable[ListedMember], name: Name) -> ListedMember | None:
    """Return the member of this name that hasn't been revoked, if any."""
    for member in members:
        if member.name == name and member.state != "revoked":
            return member
    return None


def prepare(unit: str, request: PrepareIdentity) -> NewKeys:
    """Make a new node key, and return its public keys for the owner to sign, with a proof that this node holds it.

    The private key waits in /run until the owner has signed, which they may never do. Raises UserError or ValueError if
    the node can't take the new name or address.
    """
    file = SettingsFile.of_service(unit)
    _check(_read_settings(unit, file), request)

    private_key = make_node_key()
    write_file(_locate_pending_key(file), private_key, durable=False)
    public_key, gossip_key = _derive_public_keys(private_key)
    proof = prove_possession(private_key, request.challenge)
    return NewKeys(public_key=public_key, gossip_key=gossip_key, proof=proof)


def begin(unit: str, request: ChangeIdentity) -> Trying:
    """Start the trial of a new name or address in the background, and return the address that the node is expected to
    get. Raises CommandError if the trial can't begin."""
    file = SettingsFile.of_service(unit)
    with file.locked(on_wait=lambda: None):  # wait for the lock silently
        undo_abandoned_trial(unit, file, report=lambda _: None)
        settings = _read_settings(unit, file)
        daemon = get_daemon(settings)
        setting_changes, options = _check(settings, request)

        old_name = daemon.settings.find("node-name")
        old_key = daemon.settings.find("public-key") or ""
        if old_name is None:
            raise CommandError("cannot read this node's name from the helper; check that it is running")
        if options.owner:
            change = _accept_signatures(file, options, Identity(old_name, old_key), request)
        else:
            change = _Change(old=Identity(old_name), new=Identity(request.name.raw))

        # Connections to the cluster port are gossip, and need not survive the change.
        clients = [client for client in list_clients() if str(client.port) != settings.get_text("cluster-port")]
        baseline = IdentityBaseline.take(daemon, clients)
        record = prepare_record(file, settings, change.old, change.new)
        trial = IdentityTrial(unit, file, daemon, baseline, record, change.approval)

        new_text = apply_changes(file.read(), setting_changes)

        def run_trial() -> None:
            # The trial's last test is that the owner can log in again.
            trial.run(new_text, find_extra_fault=partial(_find_login_fault, file))

        _detach(file, run_trial)

    # A node without a static address starts with the first of the addresses that are derived from its name.
    address = options.address or derive(options.overlay_net, change.new.name.encode("ascii"), attempt=0)
    return Trying(address=address)


def _read_settings(unit: str, file: SettingsFile) -> Settings:
    """Return the service's settings. Raises CommandError if there is no such service, or if its name or address is set
    somewhere that overrides the `file`."""
    service = find_service(unit)
    if service is None:
        raise CommandError(
            "systemd doesn't run wesher here; see "
            "/usr/share/doc/wesher/docs/reference/keys.md#host-names-and-copied-disks"
        )
    refuse_overridden(service, file, parse_changes(("node-name=", "address=")))
    return service.options


def _check(settings: Settings, request: protocol.NewIdentity) -> tuple[dict[str, str], StartOptions]:
    """Check the new name and address, and return the changes to the settings, and the options that result from them.
    Raises ValueError or UserError if either is invalid or taken."""
    assignments = [f"node-name={request.name.raw}"]
    if request.address:
        assignments.append(f"address={request.address}")
    changes = parse_changes(assignments)

    options = check_changes(settings.variables, changes)
    check_is_free(get_daemon(settings), request.name.raw, options.address)
    return changes, options


def _derive_public_keys(private_key: bytes) -> tuple[bytes, bytes]:
    """Return the public node key and the public gossip key. Both are X25519, so GossipKey can derive either."""
    private_gossip_key = NodeKeys(private_key).private_gossip_key
    return GossipKey(private_key).public_key, GossipKey(private_gossip_key).public_key


def _accept_signatures(file: SettingsFile, options: StartOptions, old: Identity, request: ChangeIdentity) -> _Change:
    """Check the owner's signatures for the key that `prepare` has made, and take that key out of /run.

    The owner must have signed, in this order, a revocation of the `old` key, a certificate for the new key, and a
    revocation of the new key. Only the revocation of the key that the node doesn't keep is published later.

    Raises CommandError if the signatures are for anything else, and OSError if no key is waiting.
    """
    path = Path(_locate_pending_key(file))
    private_key = path.read_bytes()
    public_key, gossip_key = _derive_public_keys(private_key)

    mismatch = "the signatures do not fit this node, which another command may have changed; try again"
    if not request.address:  # the owner cannot have signed a certificate without an address
        raise CommandError(mismatch)

    expected = [
        revocation_statement(parse_public_key(old.public_key)),
        certificate_statement(request.name.raw, public_key, gossip_key, request.address),
        revocation_statement(public_key),
    ]
    verified = []
    for signed in request.statements:
        if is_signed(options.owner, options.overlay_net, signed.statement, signed.signature):
            verified.append(signed.statement)
    if verified != expected:
        raise CommandError(mismatch)

    path.unlink()
    old_revocation, certificate, new_revocation = (_encode_base64(bytes(signed)) for signed in request.statements)
    return _Change(
        old=old._replace(revocation=old_revocation),
        new=Identity(request.name.raw, _encode_base64(public_key), new_revocation),
        approval=Approval(encode_node_key(private_key), certificate),
    )


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def _detach(file: SettingsFile, run: Callable[[], None]) -> None:
    """Fork a child that calls `run` once this process has exited. The child outlives the login, and inherits the lock.

    If `run` fails, the child leaves the reason in a file, for `report` to read.
    """
    # A child that is killed can't write a reason, so write one for that case in advance.
    write_file(_locate_failure(file), b"the change was interrupted, and the previous settings are back", durable=False)
    ignore_signals()
    parent_pid = os.getpid()
    is_parent = os.fork() != 0
    if is_parent:
        return

    try:
        _leave_login_session()
        retry(FOREVER, lambda: os.getppid() != parent_pid, interval_s=_POLL_INTERVAL_S)  # an orphan gets another parent
        pause(_HANDOVER_S)  # let the parent's answer reach the owner before `run` takes the tunnels down

        run()
        os.unlink(_locate_failure(file))
    except (UserError, OSError) as error:
        write_file(_locate_failure(file), str(error).encode(), durable=False)
    finally:
        os._exit(0)


def _leave_login_session() -> None:
    """Start a new session, and redirect standard input, output and error to /dev/null."""
    os.setsid()
    nowhere = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(nowhere, fd)


def _find_login_fault(file: SettingsFile) -> str:
    """Wait for the owner to log in again. Return the fault if they don't, or "" if there is none.

    This creates an empty file as a flag, which the owner's poll deletes (see `report`).
    """
    flag = _locate_waiting_flag(file)
    write_file(flag, b"", durable=False)
    retry(CONFIRM_TIMEOUT_S, lambda: not os.path.exists(flag), interval_s=_POLL_INTERVAL_S)

    try:
        os.unlink(flag)
    except FileNotFoundError:  # the poll has deleted it
        return ""
    return "the tunnels work, but the owner did not log in again; check sshd's ListenAddress and the firewall"


def report(unit: str, request: GetIdentity) -> protocol.Identity | Trying:
    """Answer the owner's poll with this node's identity, or with Trying as long as a change is under way.

    If `request.confirms` is set, also tell a waiting trial that the owner can still log in.
    """
    file = SettingsFile.of_service(unit)
    if request.confirms:
        with suppress(FileNotFoundError):
            os.unlink(_locate_waiting_flag(file))  # `_await_owner` is waiting for this file to disappear

    # Don't take the lock during a trial. When the service starts, it rolls back a trial whose process has died, and it
    # recognises such a trial by the lock being free. If this poll held the lock just then, there would be no rollback.
    if file.is_on_trial:
        return Trying()

    # If another process has the lock, don't wait, but answer Trying. The owner will poll again.
    with suppress(BlockingIOError), file.locked(on_wait=None):
        if not file.is_on_trial:  # a trial may have begun since the check above
            return _describe_current_identity(unit, file)
    return Trying()


def _describe_current_identity(unit: str, file: SettingsFile) -> protocol.Identity:
    """Return this node's identity, and why the last trial failed, if it did. The caller must hold the lock.

    In a mesh with an owner, first have the agent revoke the key that the last trial has left unused. So whoever gets
    the answer knows that the revocation is under way.
    """
    settings = _read_settings(unit, file)
    node = get_daemon(settings).get(NodeStatus).node

    public_key = None
    if settings.get_text("owner"):
        retire_loser(file)  # revokes the old key after a successful trial, and the new key after a rollback

        # wesher-owner keeps the key that is reported here, and revokes the other one. A hostile agent could report the
        # wrong key, so read it from disk.
        public_key = read_public_key(settings.get_text("key-dir"), settings.get_text("interface"))

    failure = read_text(_locate_failure(file))
    return protocol.Identity(name=node.name, address=node.overlay_addr, public_key=public_key, failure=failure)


def _locate_pending_key(file: SettingsFile) -> str:
    return f"{file.lock_path}.key"


def _locate_waiting_flag(file: SettingsFile) -> str:
    return f"{file.lock_path}.question"


def _locate_failure(file: SettingsFile) -> str:
    return f"{file.lock_path}.failure"
