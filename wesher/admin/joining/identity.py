"""Which node `wesher join` makes of this host: the one that it already is, or a new one with a key of its own.

A node with an owner keeps its name when its host is renamed, and joining again doesn't change that, because
provisioning tools do so on every run. The key is only replaced if the daemon can't take part with it, if it comes from
a disk image without the rest of the node's state, or if the token only admits the host's new name.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final, NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.admin.joining.service import InstalledService, ManualService
from wesher.admin.settings.planning import find_own_name, is_member
from wesher.common.admission.token import Invitation
from wesher.common.config.changes import list_marked
from wesher.common.config.settings import Settings
from wesher.common.host.files import read_text
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import read_variables
from wesher.common.waiting import retry
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.launcher.identity.approved_name import find_kept_name
from wesher.launcher.identity.keys import locate_node_key
from wesher.launcher.identity.node_name import read_recorded_name

SEARCH_TIMEOUT_S: Final = 30.0  # for the daemon to learn whether this host is a copy

FOREIGN_KEY_FAULTS: Final = frozenset((Fault.IS_COPY, Fault.APPROVED_AS_OTHER))
"""The node key is another node's."""

_NAME_FAULTS: Final = frozenset((Fault.KEY_SHARED, Fault.TOKEN_NAME_TAKEN))
"""Another host has this node's name. Of the two, the one that has been renamed gives way."""


class NodeChoice(NamedTuple):
    name: str
    needs_new_key: bool = False


def read_settled_status(service: InstalledService) -> NodeStatus | None:
    """Return the daemon's status, after giving it time to learn whether this host is a copy of another node."""
    return retry(
        SEARCH_TIMEOUT_S, service.read_status, lambda status: Fault.SEEKING_ORIGINAL not in list_faults(status)
    )


def list_faults(status: NodeStatus | None) -> set[Fault]:
    return set() if status is None else {problem.fault for problem in status.problems}


def check_invited_name(service: InstalledService, invitation: Invitation) -> None:
    """Check that this host has the name in a token, or can simply take it.

    Raises CommandError if the host has another name and is tied to it: it has no systemd, the name is configured, it is
    a member already, or it has settings from a mesh file, whose access rules were meant for that name, and the token
    brings none to replace them.
    """
    invited = invitation.node_name
    text = read_text(service.settings_file)
    is_manual = isinstance(service, ManualService)  # this host has no systemd

    # Find the host's present name. Without systemd, the helper isn't a service of its own, so WESHER_NODE_NAME has no
    # effect. Blank it in that case, or `find_own_name` would use it.
    configured_name = "" if is_manual else service.find_setting("WESHER_NODE_NAME", text)
    settings = Settings({**service.unit.options.variables, "WESHER_NODE_NAME": configured_name})
    present_name = find_own_name(settings)
    if present_name == invited:
        return

    if is_manual:
        raise CommandError(
            f"the token is for a node called {invited}, but without systemd, this one goes by {Name(present_name)}, "
            "so nothing was changed; change the host name, or ask for a token without a name"
        )

    has_mesh_file_settings = bool(list_marked(text)) and not invitation.settings
    is_tied_to_name = bool(configured_name) or has_mesh_file_settings or is_member(settings)
    if not is_tied_to_name:
        return

    command = make_set_command(service)
    fix = f"run `{command} node-name={invited}`"
    if has_mesh_file_settings:
        fix += f", then `{command} --file mesh.toml` to get the settings for that name"
    raise CommandError(
        f"the token is for a node called {invited}, but this host is set up as {Name(present_name)}, so nothing was "
        f"changed; {fix}, and try again"
    )


def make_set_command(service: InstalledService) -> str:
    """Return the start of the command that changes this service's settings."""
    if service.name == "wesher":
        return "sudo wesher set"
    return f"sudo wesher set --unit {service.name}"


def choose_node(
    service: InstalledService,
    settings: str,
    status: NodeStatus | None,
    invitation: Invitation | None,
    *,
    has_joined: bool,
) -> NodeChoice:
    """Return the name with which this host joins, and whether it needs a new node key.

    `settings` is the text of the service's file, and `has_joined` says whether the saved state belongs to the mesh in
    question. Raises CommandError if this host is a copy of a node with the same name, and ValueError for an invalid
    setting.
    """
    invited_name = invitation.node_name if invitation else ""
    configured_name = invited_name or service.find_setting("WESHER_NODE_NAME", settings)
    name = configured_name or os.uname().nodename

    if not has_joined:
        # The host may already have a node key, for example from a disk image. If that key is recorded as belonging to
        # another name, the host needs a new one.
        recorded_name = read_recorded_name(service.unit.options.get_text("key-dir"), service.interface)
        is_key_for_other_name = bool(recorded_name) and recorded_name != name
        return NodeChoice(name, needs_new_key=is_key_for_other_name)
    if status is not None and _is_key_unusable(status, name):
        return NodeChoice(name, needs_new_key=True)
    if configured_name:
        return NodeChoice(name)
    return _choose_unconfigured_name(service, settings, invitation, host_name=name)


def _choose_unconfigured_name(
    service: InstalledService, settings: str, invitation: Invitation | None, host_name: str
) -> NodeChoice:
    """Choose for a member that has no configured name. Without an owner, it goes by the host name. With one, it keeps
    the name that goes with its key, even if the host has been renamed, unless the token doesn't admit that name."""
    options = service.unit.options
    joined = options | {variable: text for variable, text in read_variables(settings).items() if text}
    owners = joined.parse("owner")
    if not owners:
        return NodeChoice(host_name)

    key_dir = options.get_text("key-dir")
    kept_name = find_kept_name(key_dir, service.interface, options.state_file, owners, joined.parse("overlay-net"))
    kept_name = kept_name or host_name
    grant = invitation.grant if invitation else None
    if grant and not kept_name.startswith(grant.prefix):
        return NodeChoice(host_name, needs_new_key=True)
    return NodeChoice(kept_name)


def _is_key_unusable(status: NodeStatus, name: str) -> bool:
    """Return whether the daemon's faults show that it needs a new key to take part as `name`. Raises CommandError if
    this host is a copy of a node, and `name` is that node's."""
    faults = list_faults(status)
    is_renamed = status.node.name.raw != name
    if Fault.IS_COPY in faults and not is_renamed:
        raise CommandError(
            f"nothing was changed, because this host is a copy of {Name(name)} and has the same name; choose another "
            "NAME, run `sudo wesher set node-name=NAME`, and try again"
        )
    if faults & FOREIGN_KEY_FAULTS:
        return True
    return is_renamed and bool(faults & _NAME_FAULTS)


def delete_node_key(service: InstalledService) -> None:
    """Delete the node key, so that the next start creates another. Raises CommandError if it can't be deleted."""
    path = locate_node_key(service.unit.options.get_text("key-dir"), service.interface)
    try:
        with suppress(FileNotFoundError):
            os.unlink(path)
    except OSError as error:
        raise CommandError(f"cannot delete the node key {path}: {error.strerror}; fix that and try again") from None
