"""This node's side of `wesher-owner rename` and `wesher-owner address`.

With an owner, `prepare` first makes a new key for them to sign. The login that then asks for the change may run through
the tunnels that are about to go down, so `begin` returns at once, and a child carries out the trial
(settings/identity.py). wesher-owner polls, at the new address if need be, and the node keeps its new identity only once
such a poll has arrived. That proves what no test on the node can: that the owner can still log in.
"""

from __future__ import annotations

import base64
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from privhelper.addressing import derive
from privhelper.owner import certificate_statement, is_signed, revocation_statement
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.rpc.facts import read_own_settings
from wesher.admin.settings.clients import list_clients, list_contacted, list_tracked_clients
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity import (
    Approval,
    Baseline,
    IdentityTrial,
    check_is_free,
    prepare_record,
    retire_loser,
)
from wesher.admin.settings.identity_record import Identity
from wesher.admin.settings.planning import find_service, get_daemon, refuse_overridden
from wesher.admin.settings.renaming import Loss, Renaming
from wesher.admin.settings.service import undo_abandoned_trial
from wesher.common.admission.encoding import parse_public_key
from wesher.common.config.changes import apply_changes, check_changes, parse_changes
from wesher.common.config.options import parse_accepted_routes, parse_access_rules
from wesher.common.config.start_options import StartOptions
from wesher.common.host.files import read_text, write_file
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import CommandError, UserError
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
from wesher.common.service.instance import Settings
from wesher.common.wire.envelope import GossipKey
from wesher.launcher.approved_name import read_public_key
from wesher.launcher.keys import NodeKeys, encode_node_key, make_node_key

CONFIRM_TIMEOUT_S: Final = 60.0
"""How long a working node waits for the owner, who may first have to give up on a login at the old address."""

_HANDOVER_S: Final = 1.0  # for the command's answer to get through the tunnel
_POLL_INTERVAL_S: Final = 0.2


def check_rename(unit: str, request: CheckRename) -> Losses:
    """Say what another node would lose here under a new name. Raises CommandError if the helper is down."""
    clients = [*list_clients(), *list_tracked_clients()]  # while we are root
    daemon = get_daemon(read_own_settings(unit))
    own, members, settings = daemon.get(NodeStatus).node, daemon.get(MemberList).members, daemon.settings
    if settings.find("interface") is None:
        raise CommandError("cannot read the access rules from the helper; check that it is running")
    node = next((one for one in members if one.name == request.old and one.state != "revoked"), None)
    if node is None or node.name == own.name:
        return Losses()
    renaming, losses = Renaming(node, request.new.raw), list[Loss]()
    if allow := settings.find("allow"):
        clients = [client for client in clients if client.port != own.gossip_addr.port]  # no rule applies to that
        losses += renaming.list_lost_access(parse_access_rules(allow), clients)
    if accepted := settings.find("accept-routes"):
        losses += renaming.list_lost_routes(parse_accepted_routes(accepted), members, list_contacted(own.overlay_addr))
    return Losses(texts=tuple(one.text for one in losses), cuts_connection=any(one.cuts_connection for one in losses))


def prepare(unit: str, request: PrepareIdentity) -> NewKeys:
    """The private key waits in /run until the owner has signed, which they may never do."""
    file = SettingsFile.of_service(unit)
    _check(_read_settings(unit, file), request)
    write_file(_locate_pending_key(file), private_key := make_node_key(), durable=False)
    public_key, gossip_key = _derive_public_keys(private_key)
    proof = prove_possession(private_key, request.challenge)
    return NewKeys(public_key=public_key, gossip_key=gossip_key, proof=proof)


def begin(unit: str, request: ChangeIdentity) -> Trying:
    """Start the trial of a new name or address in the background. Raises CommandError if it can't begin."""
    file = SettingsFile.of_service(unit)
    with file.locked(on_wait=lambda: None):
        undo_abandoned_trial(unit, file, lambda _: None)
        settings = _read_settings(unit, file)
        daemon, (changes, options) = get_daemon(settings), _check(settings, request)
        old_name, old_key = daemon.settings.find("node-name"), daemon.settings.find("public-key") or ""
        if old_name is None:
            raise CommandError("cannot read this node's name from the helper; check that it is running")
        old, new, approval = Identity(old_name), Identity(request.name.raw), None
        if options.owner:
            old, new, approval = _accept_signatures(file, options, Identity(old_name, old_key), request)
        clients = [client for client in list_clients() if str(client.port) != settings.get_text("cluster-port")]
        before = Baseline.take(daemon, clients)
        trial = IdentityTrial(unit, file, daemon, before, prepare_record(file, settings, old, new), approval)
        _detach(file, partial(trial.run, apply_changes(file.read(), changes), confirm=partial(_await_owner, file)))
    return Trying(address=options.address or derive(options.overlay_net, new.name.encode("ascii"), 0))


def _read_settings(unit: str, file: SettingsFile) -> Settings:
    service = find_service(unit)
    if service is None:
        raise CommandError("systemd doesn't run wesher here; see docs/reference/keys.md#host-names-and-copied-disks")
    refuse_overridden(service, file, parse_changes(("node-name=", "address=")))
    return service.options


def _check(settings: Settings, request: protocol.NewIdentity) -> tuple[dict[str, str], StartOptions]:
    """Return the changes to the settings, and their result. Raises ValueError or UserError."""
    changes = parse_changes([f"node-name={request.name.raw}", *[f"address={request.address}"] * bool(request.address)])
    options = check_changes(settings.variables, changes)
    check_is_free(get_daemon(settings), request.name.raw, options.address)
    return changes, options


def _derive_public_keys(private_key: bytes) -> tuple[bytes, bytes]:
    public_key, gossip_key = (GossipKey(one) for one in (private_key, NodeKeys(private_key).private_gossip_key))
    return public_key.public_key, gossip_key.public_key  # both are X25519


def _accept_signatures(
    file: SettingsFile, options: StartOptions, old: Identity, request: ChangeIdentity
) -> tuple[Identity, Identity, Approval]:
    """Return both identities with their revocations, and the new one's approval. Raises CommandError or OSError."""
    path = Path(_locate_pending_key(file))
    private_key = path.read_bytes()
    public_key, gossip_key = _derive_public_keys(private_key)
    expected = request.address and [
        revocation_statement(parse_public_key(old.public_key)),
        certificate_statement(request.name.raw, public_key, gossip_key, request.address),
        revocation_statement(public_key),
    ]
    owners, net = options.owner, options.overlay_net
    valid = (one for one in request.statements if is_signed(owners, net, one.statement, one.signature))
    if [one.statement for one in valid] != expected:
        raise CommandError("the signatures do not fit this node, which another command may have changed; try again")
    path.unlink()
    parts = (public_key, *map(bytes, request.statements))
    new_key, old_revocation, certificate, new_revocation = (base64.b64encode(one).decode("ascii") for one in parts)
    new = Identity(request.name.raw, new_key, new_revocation)
    return old._replace(revocation=old_revocation), new, Approval(encode_node_key(private_key), certificate)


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


def report(unit: str, request: GetIdentity) -> protocol.Identity | Trying:
    file = SettingsFile.of_service(unit)
    if request.confirms:
        with suppress(FileNotFoundError):
            os.unlink(_locate_question(file))
    if not file.is_on_trial:  # a start wouldn't undo an abandoned trial while we had the lock
        with suppress(BlockingIOError), file.locked(None):
            if not file.is_on_trial:
                return _describe_settled(unit, file)
    return Trying()


def _describe_settled(unit: str, file: SettingsFile) -> protocol.Identity:
    """The caller must hold the lock. Whoever gets this answer may count on a revocation being under way."""
    settings, public_key = _read_settings(unit, file), None
    node = get_daemon(settings).get(NodeStatus).node
    if settings.get_text("owner"):
        retire_loser(file)
        # This is not the agent's word, because wesher-owner revokes the other key.
        public_key = read_public_key(settings.get_text("key-dir"), settings.get_text("interface"))
    failure = read_text(_locate_failure(file))
    return protocol.Identity(name=node.name, address=node.overlay_addr, public_key=public_key, failure=failure)


def _locate_pending_key(file: SettingsFile) -> str:
    return f"{file.lock_path}.key"


def _locate_question(file: SettingsFile) -> str:
    return f"{file.lock_path}.question"


def _locate_failure(file: SettingsFile) -> str:
    return f"{file.lock_path}.failure"
