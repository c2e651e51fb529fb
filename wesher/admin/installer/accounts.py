"""Create the users of the agent and the helper, with whichever program this host has for that."""

from __future__ import annotations

import re
import shlex
from typing import Final

from wesher.common.host.files import read_text
from wesher.common.host.programs import find_program, run_program
from wesher.common.output.messages import UserError

_COMMANDS: Final = {
    "systemd-sysusers": ["systemd-sysusers --inline 'u {name} - \"{comment}\" - -'"],
    "useradd": ["useradd --system --user-group -M -d / -s /sbin/nologin -c '{comment}' {name}"],
    "adduser": ["addgroup -S {name}", "adduser -S -D -H -h / -s /sbin/nologin -g '{comment}' -G {name} {name}"],
}
"""Tried in this order. Older versions of systemd-sysusers fail in a chroot without /proc, and a host without useradd
has busybox's adduser."""


def create_users(release: str) -> None:
    """Create those of the release's users that are missing. Raises UserError."""
    users = re.findall(r'(?m)^u (\S+) - "(.*)"', read_text(f"{release}/system/usr/lib/sysusers.d/wesher.conf"))
    for name, comment in users:
        error = ""
        for program in filter(find_program, _COMMANDS):
            if not _exists(name):
                commands = [shlex.split(line.format(name=name, comment=comment)) for line in _COMMANDS[program]]
                complaints = " ".join(run_program(*command).stderr.strip() for command in commands)
                error = error or complaints.strip()
        if not _exists(name):
            raise UserError(
                f"cannot create the user {name} ({error or 'useradd is missing'}); add the local system users "
                f"{' and '.join(dict(users))}, and try again"
            )


def _exists(name: str) -> bool:
    return f"\n{name}:" in "\n" + read_text("/etc/passwd")
