"""Only an owner can give an approved node another name or address, because its certificate covers both."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import StatementSet
from wesher.admin.control.daemon import Daemon
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.config.start_options import StartOptions
from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import is_derived

_COPY_FAULTS: Final = frozenset((Fault.IS_COPY, Fault.APPROVED_AS_OTHER, Fault.KEY_SHARED))
"""With these faults, the certificate may be another host's, and a new name is part of the fix."""


def refuse_unsigned_change(daemon: Daemon, status: NodeStatus, options: StartOptions) -> None:
    """Check that the name and address in `options` are approved. Raises CommandError if an owner has approved this
    node, but only with another name or address."""
    node = status.node
    statements = Statements(daemon.get(StatementSet).statements)
    certificates = _list_certificates(statements, node.public_key)
    if not certificates:
        return
    if any(problem.fault in _COPY_FAULTS for problem in status.problems):
        return  # this host may be a copy of the approved node, and then it needs a new name

    name = options.node_name or node.name.raw
    if any(_covers(certificate, name, options) for certificate in certificates):
        return

    if name != node.name.raw:
        command = f"rename {node.name} {name}"
    else:
        address = options.address or "ADDRESS"
        command = f"address {node.name} {address}"
    raise CommandError(
        f"this node's certificate covers its name and address, so only the owner can change them; have them run: "
        f"wesher-owner {command}"
    )


def _covers(certificate: Certificate, name: str, options: StartOptions) -> bool:
    """Return whether the certificate is for `name`, and for an address that the node can have with these options."""
    if certificate.name != name:
        return False
    if options.address is None:
        return is_derived(options.overlay_net, name.encode("ascii"), certificate.address)
    return certificate.address == options.address


def _list_certificates(statements: Statements, public_key: str) -> Sequence[Certificate]:
    return [certificate for certificate in statements.certificates if encode_key(certificate.public_key) == public_key]
