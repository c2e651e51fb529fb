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
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from privhelper.addressing import Address
from wesher.admin.control.answers import NodeStatus, OwnNode
from wesher.admin.control.command_answers import AcceptedStatements, Forgotten, MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.clients import Client, list_listening_ports
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity_record import Identity, IdentityRecord
from wesher.admin.settings.service import restart, start_guard
from wesher.admin.settings.trial import NAMESAKE_WAIT_S, SETTLE_S, observe_baseline
from wesher.admin.settings.verdict import (
    MAX_WITNESSES,
    Observation,
    choose_witnesses,
    find_regression,
    list_answering,
    list_carriers,
    observe,
)
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.instance import Settings
from wesher.common.service.systemd import systemctl
from wesher.common.wording.text import Name, abbreviate_list
from wesher.launcher.approved_name import read_public_key

RETIRE_TIMEOUT_S: Final = 600.0
"""How long the guard tries to retire an identity. After a power cut, the network may take a while to come back."""

_RETRY_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Baseline:
    """What works under the old identity.

    inside       the clients of the overlay address. They lose their connections if it changes, but must be able to
                 open new ones
    outside      all other clients, whose connections must survive
    witnesses    the nodes that answer through their tunnels
    """

    node: OwnNode
    inside: Sequence[Client]
    outside: Sequence[Client]
    observation: Observation
    witnesses: Collection[Name]

    @classmethod
    def take(cls, daemon: Daemon, clients: Sequence[Client]) -> Baseline:
        """Raises UserError if the agent doesn't answer."""
        own_address = daemon.get(NodeStatus).node.overlay_addr
        inside = [client for client in clients if client.local == own_address]
        outside = [client for client in clients if client not in inside]
        observation, status = observe_baseline(daemon, outside), daemon.get(NodeStatus)
        carriers = [peer for client in inside for peer in list_carriers(status, client.address)]
        witnesses = list_answering([*choose_witnesses(status, MAX_WITNESSES), *carriers], daemon)
        return cls(status.node, inside, outside, observation, witnesses)


@dataclass(frozen=True, slots=True)
class Approval:
    """The new node key as its file has it, and its signed certificate in base64."""

    key: bytes = field(repr=False)
    certificate: str


@dataclass(frozen=True, slots=True)
class IdentityTrial:
    """The caller must hold the lock of `file`. `approval` is None in a mesh without an owner."""

    unit: str
    file: SettingsFile
    daemon: Daemon
    before: Baseline
    record: IdentityRecord
    approval: Approval | None = None

    def run(self, text: str, other_units: Sequence[str] = (), mtu: int = 0, confirm: Callable[[], str] = str) -> None:
        """Like `Trial.run`. `confirm` is the last test, and returns what has failed, or "". Raises CommandError after
        undoing the change."""
        start_guard(self.unit)
        ignore_signals()
        self._begin(text)
        fault = self._rejoin(other_units) or self._await_recovery(mtu) or confirm()
        if not fault:
            self.file.end_trial()
            self._retire_loser()
            return
        self.record.restore_old_key()
        self.file.restore()
        remaining = self._rejoin()
        self.file.end_trial()
        self._retire_loser()
        remaining = remaining or self._await_recovery()
        outcome = f"but {remaining}" if remaining else "and work"
        raise CommandError(f"with these settings, {fault}. The previous ones are back, {outcome}")

    def _begin(self, text: str) -> None:
        """The key changes after the settings, because only their change makes a start replace a running helper."""
        self.record.save(self.file)
        if self.approval is not None:  # the state file passes it on to the next agent
            self.daemon.post(AcceptedStatements, {"statements": [self.approval.certificate]})
        self.file.begin_trial(text)
        if self.approval is not None:
            self.record.install_key(self.approval.key)

    def _rejoin(self, other_units: Sequence[str] = ()) -> str:
        """Restart with a leave. Stopping the units instead would also stop whatever requires them, for good."""
        with suppress(UserError):  # the agent isn't running
            systemctl("kill", "--kill-who=main", "--signal=USR1", self.unit)
        return restart(self.unit, other_units)

    def _await_recovery(self, mtu: int = 0) -> str:
        """Return "" once two tests in a row have found nothing, or else the last finding when time is up."""
        deadline, has_passed = time.monotonic() + NAMESAKE_WAIT_S, False
        while True:
            fault = self._find_fault(mtu)
            if not fault and has_passed:
                return ""
            if fault and time.monotonic() > deadline:
                return fault
            has_passed = not fault
            time.sleep(SETTLE_S if has_passed else _RETRY_INTERVAL_S)

    def _find_fault(self, mtu: int) -> str:
        before = self.before
        try:
            status = self.daemon.get(NodeStatus)
            if before.node.approved and not status.node.approved:
                return "this node is not approved"
            if deaf := self._list_unserved(status.node.overlay_addr):
                return f"nothing listens on port {deaf[0].port} of {status.node.overlay_addr}"
            if silent := self._list_silent_witnesses(status):
                return f"the tunnel to {abbreviate_list(silent)} does not work"
        except UserError:
            return "the agent does not answer"
        return find_regression(before.observation, observe(self.daemon, before.outside, before.observation, mtu))

    def _list_unserved(self, address: Address) -> list[Client]:
        """A server that is bound to the old address, as sshd is with ListenAddress, doesn't follow."""
        if address == self.before.node.overlay_addr:
            return []
        return [client for client in self.before.inside if client.port not in list_listening_ports(address)["tcp"]]

    def _list_silent_witnesses(self, status: NodeStatus) -> list[Name]:
        peers = (peer for peer in status.peers if peer.name in self.before.witnesses and peer.state == "alive")
        return sorted({*self.before.witnesses} - list_answering(peers, self.daemon))

    def _retire_loser(self) -> None:
        """If the agent can't do that yet, the guard keeps trying."""
        self.record.discard_old_key()
        with suppress(UserError):
            retire_loser(self.file)


def prepare_record(file: SettingsFile, settings: Settings, old: Identity, new: Identity) -> IdentityRecord:
    """Return the record for a new change, after finishing the last one. Raises like `retire_loser`."""
    if (last := IdentityRecord.load(file)) and last.old.public_key:  # a mere name isn't worth refusing a change
        retire_loser(file)
    return IdentityRecord(old, new, *map(settings.get_text, ("runtime-dir", "key-dir", "interface")))


def check_is_free(daemon: Daemon, name: str, address: Address | None) -> None:
    """Raise CommandError if another node has the name or the address. Even one that is away would want it back."""
    own_name = daemon.get(NodeStatus).node.name
    for other in daemon.get(MemberList).members:
        if other.name == own_name or other.state == "revoked":
            continue
        if other.name.raw.lower() == name.lower():
            taken = f"there already is a node called {other.name}"
        elif address is not None and other.overlay_addr == address and other.token is None:  # a token's node moves
            taken = f"{address} belongs to {other.name}"
        else:
            continue
        command = "revoke" if other.approved else "forget"
        fix = "" if other.state in ("alive", "suspect") else f", or if that node is gone for good, {command} it first"
        raise CommandError(f"{taken}; choose another{fix}")


def retire_loser(file: SettingsFile) -> None:
    """Finish the recorded change, if there is one. The caller must hold the lock, and no trial may be open. Raises
    OSError, or UserError if the agent can't do its part yet."""
    record = IdentityRecord.load(file)
    if record is None:
        return
    daemon, both = Daemon(record.runtime_dir, record.interface), (record.old, record.new)
    if record.old.public_key:
        kept = base64.b64encode(read_public_key(record.key_dir, record.interface) or b"").decode("ascii")
        daemon.post(AcceptedStatements, {"statements": [one.revocation for one in both if one.public_key != kept]})
    else:
        _forget_other_names(daemon, {one.name for one in both})
    record.remove(file)


def _forget_other_names(daemon: Daemon, names: Collection[str]) -> None:
    """The agent keeps such a message in memory only, so it needs somebody to pass it to."""
    status = daemon.get(NodeStatus)
    if status.peers and status.mesh.size == 1:
        raise CommandError("no other node answers")
    for name in {*names} - {status.node.name.raw}:
        daemon.post(Forgotten, {"name": name, "is_former_name": True})


def retire_loser_when_possible(file: SettingsFile) -> None:
    """Keep trying `retire_loser`, without keeping the lock from other commands. Raises UserError when time is up, and
    leaves a revocation to the next start. A name may be another node's by then."""
    deadline = time.monotonic() + RETIRE_TIMEOUT_S
    while True:
        with file.locked(on_wait=lambda: None):
            try:
                return None if file.is_on_trial else retire_loser(file)  # that trial has a guard of its own
            except UserError:
                if time.monotonic() > deadline:
                    if (record := IdentityRecord.load(file)) and not record.old.public_key:
                        record.remove(file)
                    raise
        time.sleep(2 * _RETRY_INTERVAL_S)
