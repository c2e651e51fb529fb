"""Get a token for `wesher join` from a node, and remember the public address that the user has given for that node.

An *invitation* is the decoded content of a token.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from wesher.common.admission.encoding import encode_key
from wesher.common.admission.token import Invitation, decode_token
from wesher.common.config.options import parse_shared_contact
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Invite, Running, Token
from wesher.owner.local.key import OwnerKey
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.survey.requirements import require_current_owners


@dataclass(frozen=True, slots=True)
class Inviter:
    """Gets a token from one of the nodes. `via` and `at` are the values of --via, the node to ask, and of --at, that
    node's public address. Either may be empty."""

    via: str = ""
    at: str = ""

    def fetch(self, session: Session, key: OwnerKey, file: MeshFile, nodes: Mapping[str, Running]) -> Invitation:
        """Have one of the `nodes` make an invitation, which has the cluster key and the addresses to join. Approved,
        public nodes are asked first.

        The node may be hostile, so the fields that the owner decides are overwritten. Raises CommandError if no node
        answers, or if the file's owners are out of date.
        """
        inventory = file.inventory
        require_current_owners(nodes, inventory)
        record = key.read_record(inventory.net) if inventory.net else OwnerRecord()

        def ask(host: Host) -> Invitation:
            """Return the node's invitation, with the best public address that we know for that node."""
            at = self.at or host.public_address or record.find_contact(encode_key(nodes[host.name].public_key or b""))
            invitation = _request_invitation(host, at)
            _check_ports(invitation, file.select(host.name))
            return invitation

        candidates = [name for name in nodes if name == self.via or not self.via]
        candidates.sort(key=lambda name: (not nodes[name].is_approved, nodes[name].is_hidden))  # False sorts first
        for name in candidates:
            if invitation := session.each("creating a token", ask, [name]).get(name):
                self.remember_address(key, nodes)
                return replace(
                    invitation,
                    overlay_net=str(inventory.net or invitation.overlay_net),
                    owners=inventory.owner_keys,
                    # A node must not choose these either. The command that prints the token fills in those that apply.
                    grant=None,
                    needs_rules=False,
                    node_name="",
                    settings=(),
                )
        raise CommandError(f"cannot get a token from {self.via or 'any node'}; see: wesher-owner status")

    def remember_address(self, key: OwnerKey, nodes: Mapping[str, Running]) -> None:
        """Save `at` in the record that is kept with the owner's `key`, as the public address of one of the `nodes`.

        Later tokens and `guest add` need it, since ssh may only know an overlay address once this computer is a node.

        The address belongs to the node `via`, or else to the only node that isn't behind NAT, or else to the only node.
        Nothing is saved if that leaves it open, or if this computer has no owner's key.
        """
        if self.via:
            candidates = [node for name, node in nodes.items() if name == self.via]
        else:
            candidates = [node for node in nodes.values() if not node.is_hidden] or list(nodes.values())
        if not self.at or len(candidates) != 1 or not key.exists:
            return

        (node,) = candidates
        with suppress(ValueError):  # it is not a valid address or DNS name
            if node.public_key:
                key.add_to_record(node.net, [f"at {parse_shared_contact(self.at)} {encode_key(node.public_key)}"])


def _request_invitation(host: Host, at: str) -> Invitation:
    """Have a node make a token, with `at` as its public address unless that is empty. Raises HostError."""
    text = host.ask(Invite(at=at), Token, TEST_TIMEOUT_S).text
    try:
        return decode_token(text)
    except ValueError:
        raise HostError("it has sent no token") from None


def _check_ports(invitation: Invitation, file_settings: Settings) -> None:
    """Raise HostError unless a node's `invitation` has the ports that the file sets for that node.

    The new node will use the token's ports, and no access rule filters those. So a hostile node must not choose them.
    """
    ports = {"cluster-port": invitation.cluster_port, "wireguard-port": invitation.wireguard_port}
    for name, port in ports.items():
        if port != file_settings.parse(name):
            raise HostError(f'it uses another port than the file; if all nodes do, put {name} = {port} into ["*"]')
