"""Only an owner can give an approved node another name or address, because its certificate covers both."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from privhelper.addressing import is_derived
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import StatementSet
from wesher.admin.control.daemon import Daemon
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.config.start_options import StartOptions
from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault

_COPY_FAULTS: Final = frozenset((Fault.IS_COPY, Fault.APPROVED_AS_OTHER, Fault.KEY_SHARED))
"""The certificate may be another host's, and a new name is part of the fix."""


def refuse_unsigned_change(daemon: Daemon, status: NodeStatus, options: StartOptions) -> None:
    """Raise CommandError if an owner has approved this node, but not with the name and address in `options`."""
    node = status.node
    own = _list_certificates(Statements(daemon.get(StatementSet).statements), node.public_key)
    if not own or any(problem.fault in _COPY_FAULTS for problem in status.problems):
        return
    name = options.node_name or node.name.raw

    def fits(one: Certificate) -> bool:
        if options.address is None:
            return one.name == name and is_derived(options.overlay_net, name.encode("ascii"), one.address)
        return (one.name, one.address) == (name, options.address)

    if not any(map(fits, own)):
        is_renamed = name != node.name.raw
        command = f"rename {node.name} {name}" if is_renamed else f"address {node.name} {options.address or 'ADDRESS'}"
        raise CommandError(
            f"this node's certificate covers its name and address, so only the owner can change them; have them run: "
            f"wesher-owner {command}"
        )


def _list_certificates(statements: Statements, public_key: str) -> Sequence[Certificate]:
    return [one for one in statements.certificates if encode_key(one.public_key) == public_key]
