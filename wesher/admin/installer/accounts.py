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
    """Create those of the release's users that are missing. Raises UserError if no program can create one of them."""
    sysusers = read_text(f"{release}/system/usr/lib/sysusers.d/wesher.conf")
    users = re.findall(r'(?m)^u (\S+) - "(.*)"', sysusers)
    for name, comment in users:
        complaints = []
        for program, templates in _COMMANDS.items():
            if _exists(name) or not find_program(program):
                continue
            for template in templates:
                command = shlex.split(template.format(name=name, comment=comment))
                complaints.append(run_program(*command).stderr.strip())

        if not _exists(name):
            reason = next(filter(None, complaints), "useradd is missing")
            all_names = " and ".join(dict(users).keys())
            raise UserError(
                f"cannot create the user {name} ({reason}); add the local system users {all_names}, and try again"
            )


def _exists(name: str) -> bool:
    return f"\n{name}:" in "\n" + read_text("/etc/passwd")
