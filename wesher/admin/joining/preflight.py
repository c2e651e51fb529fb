"""The checks that `wesher join` runs before it changes anything.

The mesh must answer, this node's name must be free in it, and joining must not cut the host off from another mesh.
"""

from __future__ import annotations

import base64
import errno
import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import NoReturn, Self

from wesher.admin.control.answers import NodeStatus
from wesher.admin.joining.errors import JoinError
from wesher.admin.joining.mesh_view import (
    NOT_WESHER,
    OTHER_KEY,
    UNRESOLVED,
    MeshView,
    hash_claim,
    is_private_address,
    view_mesh,
)
from wesher.admin.joining.self_signing import SelfSigning
from wesher.admin.joining.service import InstalledService
from wesher.common.admission.token import Invitation
from wesher.common.config.options import Contact, is_dns_name
from wesher.common.output.messages import CommandError
from wesher.common.state.cluster_keys import ClusterKeys, fingerprint
from wesher.common.state.saved_state import SavedState
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import abbreviate_list
from wesher.launcher.identity.keys import read_key_file


@dataclass(frozen=True, slots=True)
class MeshContacts:
    """The contacts from a token or the command line, and the mesh's cluster port."""

    contacts: Sequence[Contact]
    cluster_port: int
    member_names: Mapping[str, str] = field(default_factory=dict)  # by host

    @classmethod
    def from_token(cls, invitation: Invitation) -> Self:
        """Return the token's contacts, with the member to expect at each plain address. A DNS name or a contact with a
        port may come from the inviter's --join, and then be any member's."""
        contacts = []
        member_names = {}
        for contact in invitation.contacts:
            contacts.append(Contact(contact.address, contact.port))
            if not contact.port and not is_dns_name(contact.address):
                member_names[contact.address] = contact.name
        return cls(contacts, invitation.cluster_port, member_names)

    @property
    def with_other_port(self) -> list[Contact]:
        return [contact for contact in self.contacts if contact.port not in (0, self.cluster_port)]

    @property
    def attempts(self) -> list[Contact]:
        """Every host at the port that it names, and at the cluster port, as the agent will try them."""
        attempts = []
        for host, port in self.contacts:
            if port:
                attempts.append(Contact(host, port))
            attempts.append(Contact(host, self.cluster_port))
        return list(dict.fromkeys(attempts))

    def list_for_check(self, view: MeshView) -> str:
        """Return the --join for `wesher check`: the members that have answered, and all contacts with another port, so
        that a port which doesn't answer gets a warning."""
        ips_with_other_port = {endpoint.ip for endpoint in view.answered if endpoint.port != self.cluster_port}
        members = [member.addr for member in view.contacts if member.addr not in ips_with_other_port]
        return ",".join(map(str, [*self.with_other_port, *members]))

    def describe(self, contact: Contact) -> str:
        """Return one of `attempts` for a message, with its port if that isn't always the same."""
        return str(contact) if self.with_other_port else contact.host


def _refuse_to_join(fault: Diagnosis) -> NoReturn:
    raise JoinError(f"nothing was changed, because {fault.cause}", fault.remedy, fault.fault)


def has_held_key(saved: SavedState, key: bytes) -> bool:
    """Return whether `key` is a current or former cluster key of the mesh in the saved state."""
    if saved.cluster_key is None:
        return False
    keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
    return key in keys.raw_keys or fingerprint(key) in {gone.fingerprint for gone in keys.dropped}


def is_partitioned(service: InstalledService, status: NodeStatus, contacts: MeshContacts, key: bytes) -> bool:
    """Return whether this node and its live peers are cut off from the contacts' part of the mesh.

    For example, two nodes in one LAN may lose their only public node, and still see each other as alive. The sign is
    that some contacts answer a query, but none of them is a live peer of this node.

    Return False if this node has no live peers, or if the query fails.
    """
    live = {peer.name for peer in status.peers if peer.state in ("alive", "suspect")}
    if not live:
        return False

    with suppress(OSError, ValueError):
        view = view_mesh(
            service.user,
            contacts.attempts,
            key,
            status.node.name.raw,
            base64.b64decode(status.node.public_key),
            member_names=contacts.member_names,
        )
        return bool(view.contacts) and live.isdisjoint(contact.name for contact in view.contacts)
    return False


def probe_mesh(
    service: InstalledService,
    contacts: MeshContacts,
    key: bytes,
    own_name: str,
    status: NodeStatus | None,
    signing: SelfSigning | None,
) -> MeshView:
    """Return the mesh as a contact sees it, or raise CommandError if this host can't join it as `own_name`. If the host
    is already a member, `status` is its daemon's. `signing` is set if the host joins with an autoscaling token."""
    own_public_key = b"" if status is None else base64.b64decode(status.node.public_key)
    token_key = b"" if signing is None else signing.grant.public_key
    try:
        view = view_mesh(
            service.user, contacts.attempts, key, own_name, own_public_key, token_key, contacts.member_names
        )
    except (OSError, ValueError) as error:
        raise CommandError(f"cannot query the mesh: {error}; nothing was changed, so try again") from None

    has_any_answer = view.cluster_key is not None
    if not has_any_answer:
        _refuse_to_join(_diagnose_silence(contacts, view.failures, signing))
    if signing is not None:
        signing.check_revocations(view.revocations)

    if view.namesake is not None:  # another host already has our name
        fault = Fault.NAMESAKE_BY_OPTION if service.get_option("WESHER_NODE_NAME") else Fault.NAMESAKE
        _refuse_to_join(fault(ip=view.namesake.addr, name=view.namesake.name))
    if not view.contacts:  # the only node that answered is this host itself
        _refuse_to_join(Fault.ONLY_MEMBER())
    if view.unreached is not None:  # a contact answers, but the members advertise addresses that we can't reach
        _refuse_to_join(Fault.IN_OTHER_NETWORK(name=view.unreached.name, ip=view.unreached.addr))
    return view


def _diagnose_silence(contacts: MeshContacts, errors: Sequence[int], signing: SelfSigning | None) -> Diagnosis:
    """Return the most specific reason why no contact answered. `errors` has the failure of each of the attempts, as in
    `MeshView.failures`."""
    attempts = contacts.attempts
    if OTHER_KEY in errors:
        return Fault.OLD_TOKEN(host=attempts[errors.index(OTHER_KEY)].host)
    if NOT_WESHER in errors:
        return Fault.NOT_WESHER(endpoint=contacts.describe(attempts[errors.index(NOT_WESHER)]))

    failures = abbreviate_list(_describe_failures(contacts, errors))
    versions = {_describe_ip_version(attempt.host) for attempt in attempts}
    has_no_route = set(errors).issubset({errno.ENETUNREACH, errno.EADDRNOTAVAIL})
    if has_no_route and len(versions) == 1:
        return Fault.NO_ROUTE_TO_CONTACTS(version=versions.pop(), failures=failures)

    port = contacts.cluster_port
    if contacts.with_other_port:
        return Fault.NO_PORT_ANSWERS(failures=failures, other_port=contacts.with_other_port[0].port, port=port)
    if signing is not None:
        return Fault.NO_TOKEN_CONTACT_ANSWERS(failures=failures, port=port, prefix=signing.grant.prefix)
    if all(is_private_address(attempt.host) for attempt in attempts):
        return Fault.NO_PRIVATE_CONTACT_ANSWERS(failures=failures, port=port)
    return Fault.NO_CONTACT_ANSWERS(failures=failures, port=port)


def _describe_failures(contacts: MeshContacts, errors: Sequence[int]) -> list[str]:
    """Return a text such as `192.0.2.7: Connection refused` for each of the attempts."""
    failures = []
    for attempt, number in zip(contacts.attempts, errors, strict=True):
        reason = "unknown name" if number == UNRESOLVED else os.strerror(number)
        failures.append(f"{contacts.describe(attempt)}: {reason}")
    return failures


def _describe_ip_version(host: str) -> str:
    """Return IPv4 or IPv6 for an address, and IP for a DNS name."""
    try:
        return f"IPv{ip_address(host).version}"
    except ValueError:
        return "IP"


def check_previous_mesh(service: InstalledService, saved: SavedState, view: MeshView) -> None:
    """Raise CommandError if the saved state, which lacks the key of `view`, may belong to another mesh.

    A node that has always been alone has nothing to lose: its service was just started too early. One that merely
    missed a key rotation finds a rotated key, and a member that it knows. Names and addresses don't show that, because
    a rebuilt server has the same ones.
    """
    has_had_company = saved.nodes or saved.ended_incarnations or saved.statements
    if saved.cluster_key is None or not has_had_company:
        return
    has_rotated_key = view.epoch > 0
    if has_rotated_key and any(hash_claim(node.name, node.meta) in view.claims for node in saved.nodes):
        return
    _refuse_to_join(Fault.IN_OTHER_MESH(interface=service.interface, path=shlex.quote(service.state_file.path)))


def check_configured_key(service: InstalledService, key: bytes) -> None:
    """Raise CommandError if the service is configured with a different cluster key, with which it would found a mesh of
    its own."""
    if text := service.get_option("WESHER_CLUSTER_KEY"):
        source = "WESHER_CLUSTER_KEY"
        is_same_key = text == base64.b64encode(key).decode("ascii")
    elif path := service.get_option("WESHER_CLUSTER_KEY_FILE"):
        source = path
        is_same_key = read_key_file(path) == key
    else:
        return

    if not is_same_key:
        raise CommandError(f"{source} holds a different cluster key, which the service would use; remove it")
