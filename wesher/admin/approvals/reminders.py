"""Reminders that only a revocation ends an approval: `forget`, `leave` and `uninstall` all leave it valid.

None of those commands may fail for the sake of a reminder, so a daemon that doesn't answer is not an error here.
"""

from __future__ import annotations

import os
from contextlib import suppress
from glob import glob

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import ListedMember, MemberList
from wesher.admin.control.daemon import Daemon
from wesher.common.config.options import KEY_DIR_OPTION, OPTIONS_BY_NAME
from wesher.common.output.messages import UserError
from wesher.common.wording.text import Name


def find_member(daemon: Daemon, name: str) -> ListedMember | None:
    """Return the member called `name`, or None if there is none or the daemon doesn't answer."""
    with suppress(UserError):
        return next((member for member in daemon.get(MemberList).members if member.name.raw == name), None)
    return None


def remind_of_approval(member: ListedMember | None) -> list[str]:
    """Return a line that says how to revoke `member`, or none if nothing admits it to a mesh with an owner."""
    if member is None or not member.approved or member.state == "revoked":
        return []
    if member.token is None:
        return [f"{member.name}'s certificate stays valid until it is revoked; {_describe_revocation(member.name)}"]
    prefix = Name(member.token.raw.removesuffix("*"))
    return [
        f"the token that admitted {member.name} stays valid until it is revoked; to lock out all of its nodes, have "
        f"the owner run: wesher-owner revoke {prefix.argument}'*'"
    ]


def remind_of_own_approval(daemon: Daemon, key_dir: str) -> list[str]:
    """Like `remind_of_approval`, for this node. Without the daemon, only the node key shows that there is an owner."""
    with suppress(UserError):
        node = daemon.get(NodeStatus).node
        if not node.approved:
            return []
        return remind_of_approval(find_member(daemon, node.name.raw))

    if not os.path.exists(f"{key_dir}/{daemon.interface}.key"):
        return []
    return [f"any certificate of this node stays valid until it is revoked; {_describe_revocation(Name('NAME'))}"]


def remind_of_installed_approvals() -> list[str]:
    """Like `remind_of_own_approval`, for every mesh that the installed services run."""
    runtime_dir = OPTIONS_BY_NAME["runtime-dir"].default
    lines = []
    for path in sorted(glob(f"{KEY_DIR_OPTION.default}*/*.key")):
        key_dir, file = os.path.split(path)
        lines += remind_of_own_approval(Daemon(runtime_dir, file.removesuffix(".key")), key_dir)
    return lines


def _describe_revocation(name: Name) -> str:
    return f"to keep the node from rejoining, have the owner run: wesher-owner revoke {name.argument}"
