"""Give a running node another name or overlay address, or leave it as it was.

To the other nodes, the result is a new member. So this is more than a trial of new settings (trial.py):

    1   Record both identities (identity_record.py).
    2   Leave the mesh, which frees the name and the address, and come back under the new identity.
    3   Keep that if the nodes that answered before answer again. Otherwise leave once more, and return to the old one.
    4   Retire the identity that has lost, or the other nodes would report it as failed and hold its name.

An owner can only revoke a key, so there the new identity has a new one. The owner signs its certificate and the
revocations of both keys in advance, which lets the node finish alone, in either direction, even after a power cut.
Without an owner, retiring a name is `wesher forget`.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from privhelper.bounds import Address
from wesher.admin.control.answers import NodeStatus, OwnNode
from wesher.admin.control.command_answers import AcceptedStatements, Forgotten, ListedMember, MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.baseline import NAMESAKE_WAIT_S, Baseline, Regression, await_recovery, take_baseline
from wesher.admin.settings.clients import Client, list_listening_ports
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity_record import Identity, IdentityRecord
from wesher.admin.settings.service import restart, start_supervisor
from wesher.admin.settings.verdict import (
    list_answering,
    list_carriers,
)
from wesher.common.config.settings import Settings
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.systemd import systemctl
from wesher.common.waiting import FOREVER, poll
from wesher.common.wording.text import abbreviate_list
from wesher.launcher.identity.approved_name import read_public_key

RETIRE_TIMEOUT_S: Final = 600.0
"""How long the supervisor tries to retire an identity. After a power cut, the network may take a while to come back."""

_RETRY_INTERVAL_S: Final = 2.0


@dataclass(frozen=True, kw_only=True)
class IdentityBaseline(Baseline):
    """What works under the old identity.

    The `overlay_clients` are those of the overlay address. They lose their connections if it changes, and so aren't
    among the `clients`, but they must be able to open new ones.
    """

    node: OwnNode
    overlay_clients: Sequence[Client]

    @classmethod
    def take(cls, daemon: Daemon, clients: Sequence[Client]) -> IdentityBaseline:
        """Test what works now. Raises UserError if the agent doesn't answer."""
        own_address = daemon.get(NodeStatus).node.overlay_addr
        overlay_clients = [client for client in clients if client.local == own_address]
        baseline = take_baseline(daemon, [client for client in clients if client not in overlay_clients])

        status = daemon.get(NodeStatus)  # read again, because observing takes a while
        carriers = [peer for client in overlay_clients for peer in list_carriers(status, client.address)]
        witnesses = {*baseline.witnesses, *list_answering(carriers, daemon)}
        return cls(
            daemon, baseline.clients, baseline.observation, witnesses, node=status.node, overlay_clients=overlay_clients
        )

    def check(self, mtu: int) -> Regression | None:
        """Like `Baseline.check`. Anything may take long to heal, since the others must give up the old node first."""
        try:
            text = self._find_identity_fault(self.daemon.get(NodeStatus))
        except UserError:
            text = "the agent does not answer"
        regression = Regression(text) if text else super().check(mtu)
        return regression and regression._replace(limit_s=NAMESAKE_WAIT_S)

    def _find_identity_fault(self, status: NodeStatus) -> str:
        if self.node.approved and not status.node.approved:
            return "this node is not approved"

        # A server that is bound to the old address, as sshd is with ListenAddress, doesn't follow.
        address = status.node.overlay_addr
        if address != self.node.overlay_addr:
            for client in self.overlay_clients:
                if client.port not in list_listening_ports(address)["tcp"]:
                    return f"nothing listens on port {client.port} of {address}"

        # A tunnel that is left over from the old identity proves nothing.
        missing = set(self.witnesses) - {peer.name for peer in status.peers if peer.state == "alive"}
        return f"the tunnel to {abbreviate_list(sorted(missing))} does not work" if missing else ""


@dataclass(frozen=True, slots=True)
class Approval:
    """The new node key as its file has it, and its signed certificate in base64."""

    key: bytes = field(repr=False)
    certificate: str


@dataclass(frozen=True, slots=True)
class IdentityTrial:
    """One change of name or address, in the steps at the top of this module.

    The caller must hold the lock of `file`. `approval` is None in a mesh without an owner.
    """

    unit: str
    file: SettingsFile
    daemon: Daemon
    before: IdentityBaseline
    record: IdentityRecord
    approval: Approval | None = None

    def run(
        self, text: str, other_units: Sequence[str] = (), mtu: int = 0, find_extra_fault: Callable[[], str] = lambda: ""
    ) -> None:
        """Make `text` the settings and take the new identity, or undo both and raise CommandError.

        `other_units` must start too. Unless `mtu` is 0, tunnels must carry packets of that size. `find_extra_fault` is
        the caller's own test, which runs last. Like the other steps, it returns what has failed, or "" if nothing has.
        """
        start_supervisor(self.unit)
        ignore_signals()
        self._begin(text)

        fault = self._rejoin(other_units) or await_recovery([self.before], mtu=mtu) or find_extra_fault()
        if fault:
            remaining_fault = self._roll_back()
            outcome = f"but {remaining_fault}" if remaining_fault else "and work"
            raise CommandError(f"with these settings, {fault}. The previous ones are back, {outcome}")
        self.file.end_trial()
        self._retire_loser()  # the old identity

    def _roll_back(self) -> str:
        """Return to the old key and settings, and retire the new identity. Return what still doesn't work, or ""."""
        self.record.restore_old_key()
        self.file.restore()
        fault = self._rejoin()
        self.file.end_trial()
        self._retire_loser()
        return fault or await_recovery([self.before])

    def _begin(self, text: str) -> None:
        """Record the change, and put the new settings and any new key in place.

        The key changes after the settings, because only their change makes a start replace a running helper.
        """
        self.record.save(self.file)
        if self.approval is not None:  # the state file passes it on to the next agent
            self.daemon.post(AcceptedStatements, {"statements": [self.approval.certificate]})
        self.file.begin_trial(text)
        if self.approval is not None:
            self.record.install_key(self.approval.key)

    def _rejoin(self, other_units: Sequence[str] = ()) -> str:
        """Have the agent leave the mesh, and restart the service. Return why that has failed, or "".

        Stopping the units would be a way to leave too, but it would also stop whatever requires them, for good.
        """
        with suppress(UserError):  # the agent isn't running
            systemctl("kill", "--kill-who=main", "--signal=USR1", self.unit)
        return restart(self.unit, other_units)

    def _retire_loser(self) -> None:
        """Retire the identity that the node no longer has. If the agent can't yet, the supervisor keeps trying."""
        self.record.discard_old_key()
        with suppress(UserError):
            retire_loser(self.file)


def prepare_record(file: SettingsFile, settings: Settings, old: Identity, new: Identity) -> IdentityRecord:
    """Return the record for a new change. If the last change has yet to revoke a key, finish it first, which raises
    like `retire_loser`."""
    last_record = IdentityRecord.load(file)
    if last_record is not None and last_record.old.public_key:  # a mere name isn't worth refusing a change
        retire_loser(file)
    return IdentityRecord(
        old=old,
        new=new,
        runtime_dir=settings.get_text("runtime-dir"),
        key_dir=settings.get_text("key-dir"),
        interface=settings.get_text("interface"),
    )


def check_is_free(daemon: Daemon, name: str, address: Address | None) -> None:
    """Check that no other node has the name or the address, and raise CommandError if one does. Even a node that is
    offline counts, because it would want them back."""
    own_name = daemon.get(NodeStatus).node.name
    for member in daemon.get(MemberList).members:
        if member.name == own_name or member.state == "revoked":
            continue

        conflict = _describe_conflict(member, name, address)
        if conflict is None:
            continue

        message = f"{conflict}; choose another"
        if member.state not in ("alive", "suspect"):
            command = "revoke" if member.approved else "forget"
            message += f", or if that node is gone for good, {command} it first"
        raise CommandError(message)


def _describe_conflict(member: ListedMember, name: str, address: Address | None) -> str | None:
    """Return why `member` keeps this node from taking the name or the address, or None if it doesn't."""
    if member.name.raw.lower() == name.lower():
        return f"there already is a node called {member.name}"

    has_address = address is not None and member.overlay_addr == address
    would_move = member.token is not None  # a node that a token has admitted gives way, and takes another address
    if has_address and not would_move:
        return f"{address} belongs to {member.name}"
    return None


def retire_loser(file: SettingsFile) -> None:
    """Finish the recorded change, if there is one, by retiring the identity that the node doesn't have now.

    That "loser" is the old identity after a successful trial, and the new one after a rollback. Retiring it revokes its
    key or, in a mesh without an owner, has the mesh forget its name.

    The caller must hold the lock, and no trial may be open. Raises OSError, or UserError if the agent can't do its part
    yet.
    """
    record = IdentityRecord.load(file)
    if record is None:
        return

    daemon = Daemon(record.runtime_dir, record.interface)
    if record.old.public_key:  # keys are only recorded in a mesh with an owner
        _revoke_other_keys(daemon, record)
    else:
        _forget_other_names(daemon, {record.old.name, record.new.name})
    record.remove(file)


def _revoke_other_keys(daemon: Daemon, record: IdentityRecord) -> None:
    """Give the agent the revocation of each recorded key that isn't the node's key now."""
    raw_key = read_public_key(record.key_dir, record.interface) or b""
    present_key = base64.b64encode(raw_key).decode("ascii")
    revocations = [identity.revocation for identity in (record.old, record.new) if identity.public_key != present_key]
    daemon.post(AcceptedStatements, {"statements": revocations})


def _forget_other_names(daemon: Daemon, names: Collection[str]) -> None:
    """Have the mesh forget those of the `names` that the node doesn't go by now.

    Raises CommandError if the node has peers but reaches none. The agent keeps such a message in memory only, so it
    needs somebody to pass it to.
    """
    status = daemon.get(NodeStatus)
    if status.peers and status.mesh.size == 1:
        raise CommandError("no other node answers")
    for name in set(names) - {status.node.name.raw}:
        daemon.post(Forgotten, {"name": name, "is_former_name": True})


def retire_loser_when_possible(file: SettingsFile) -> None:
    """Call `retire_loser` until it succeeds, so that the mesh drops the identity that this node no longer has.

    The lock is released between attempts, so that other commands can run. After RETIRE_TIMEOUT_S, give up and raise the
    last UserError. The next start then tries again only if there is a key to revoke.
    """
    for elapsed_s in poll(FOREVER, _RETRY_INTERVAL_S):
        with file.locked(on_wait=lambda: None):  # waits silently
            if file.is_on_trial:  # a new trial has begun, and its own supervisor takes over
                return
            try:
                retire_loser(file)
                return
            except UserError:
                if elapsed_s <= RETIRE_TIMEOUT_S:
                    continue
                record = IdentityRecord.load(file)
                if record is not None and not record.old.public_key:  # another node may have the name by the next start
                    record.remove(file)
                raise
