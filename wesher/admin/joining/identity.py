"""Which node `wesher join` makes of this host: the one that it already is, or a new one with a key of its own.

A node with an owner keeps its name when its host is renamed, and joining again doesn't change that, because
provisioning tools do so on every run. The key is only replaced if the daemon can't take part with it, if it comes from
a disk image without the rest of the node's state, or if the token only admits the host's new name.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Final, NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.admin.joining.service import InstalledService
from wesher.common.config.options import parse_overlay_net, parse_owners
from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.launcher.approved_name import find_kept_name
from wesher.launcher.keys import locate_node_key
from wesher.launcher.node_name import read_recorded_name

SEARCH_TIMEOUT_S: Final = 30.0  # for the daemon to learn whether this host is a copy

FOREIGN_KEY_FAULTS: Final = frozenset((Fault.IS_COPY, Fault.APPROVED_AS_OTHER))
"""The node key is another node's."""

_NAME_FAULTS: Final = frozenset((Fault.KEY_SHARED, Fault.TOKEN_NAME_TAKEN))
"""Another host has this node's name. Of the two, the one that has been renamed gives way."""

_POLL_INTERVAL_S: Final = 0.2


class NodeChoice(NamedTuple):
    name: str
    needs_new_key: bool = False


def read_settled_status(service: InstalledService) -> NodeStatus | None:
    """Return the daemon's status, after giving it time to finish a search for its original."""
    deadline = time.monotonic() + SEARCH_TIMEOUT_S
    while Fault.SEEKING_ORIGINAL in list_faults(status := service.read_status()) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
    return status


def list_faults(status: NodeStatus | None) -> set[Fault]:
    return set() if status is None else {problem.fault for problem in status.problems}


def choose_node(
    service: InstalledService, settings: str, status: NodeStatus | None, prefix: str, *, has_joined: bool
) -> NodeChoice:
    """`settings` is the text of the service's file, `prefix` is what a token requires of the name, and `has_joined`
    says whether the saved state belongs to the mesh in question. Raises CommandError or ValueError."""
    options, faults = service.unit.options, list_faults(status)
    key_dir, configured = options.get_text("key-dir"), service.get_option("WESHER_NODE_NAME")
    name = configured or os.uname().nodename
    if not has_joined:
        return NodeChoice(name, read_recorded_name(key_dir, service.interface) not in ("", name))
    is_other_name = status is not None and status.node.name.raw != name
    if Fault.IS_COPY in faults and not is_other_name:
        raise CommandError(
            f"nothing was changed, because this host is a copy of {Name(name)} and has the same name; choose another "
            "NAME, run `sudo wesher set node-name=NAME`, and try again"
        )
    if faults & FOREIGN_KEY_FAULTS or (faults & _NAME_FAULTS and is_other_name):
        return NodeChoice(name, needs_new_key=True)
    owners = service.find_setting("WESHER_OWNER", settings)
    if configured or not owners:
        return NodeChoice(name)
    net = parse_overlay_net(service.find_setting("WESHER_OVERLAY_NET", settings) or options.get_text("overlay-net"))
    kept = find_kept_name(key_dir, service.interface, options.state_file, parse_owners(owners), net) or name
    return NodeChoice(kept) if kept.startswith(prefix) else NodeChoice(name, needs_new_key=True)


def delete_node_key(service: InstalledService) -> None:
    """The next start creates another. Raises CommandError."""
    path = locate_node_key(service.unit.options.get_text("key-dir"), service.interface)
    try:
        with suppress(FileNotFoundError):
            os.unlink(path)
    except OSError as error:
        raise CommandError(f"cannot delete the node key {path}: {error.strerror}; fix that and try again") from None
