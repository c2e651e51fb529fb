"""sudo passwords. One goes only to the host that the user has typed it for, and to those that they have confirmed as
sharing it, since any other could be asking just to collect it. It is never stored."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from typing import Final

from wesher.common.host.files import read_text, write_file
from wesher.owner import terminal
from wesher.owner.remote.connection import SSH_FAILED
from wesher.owner.remote.login_errors import check_sudo
from wesher.owner.remote.ssh import Host, HostError

_WRONG_PASSWORD: Final = re.compile("(?i)incorrect (password|authentication)|(sorry|failed), try again")
"""In the words of sudo and of sudo-rs."""


class WrongPassword(HostError):
    pass


@dataclass(eq=False)
class Passwords:
    """Each line of the file at `path` lists destinations that share their password."""

    path: str
    _accepted: dict[str, str] = field(default_factory=dict, repr=False)  # by destination
    _previous: str = ""  # the last destination for which one was typed

    def provide(self, host: Host, *, may_share: bool = True) -> None:
        """Give the host a password that its sudo accepts, and offer another's if it `may_share`. Raises HostError."""
        own = host.login.destination
        sharers = next((group for group in self._read_groups() if own in group), [])
        if known := next((one for one in (own, *sharers) if one in self._accepted), None):
            if self._try(host, self._accepted[known]):
                return
            self._share(own, None)
            sharers = []
        if not terminal.has_terminal():
            raise HostError(
                "sudo wants a password, and there is no terminal; log in as root, or allow sudo without one"
            )
        previous = self._previous if may_share and not sharers else ""
        hint = f" (press Enter if it is the same as on {previous})" if previous else ""
        typed = terminal.read_password(f"sudo password on {', '.join(sharers) or own}{hint}: ")
        if not self._try(host, self._accepted[previous] if previous and not typed else typed):
            raise WrongPassword("sudo did not accept the password")
        if previous and not typed:
            self._share(own, previous)
        else:
            self._previous = own

    def stop_sharing(self, destination: str) -> None:
        """From now on, the host only gets a password that is typed for it."""
        if any(destination in group for group in self._read_groups()):
            self._share(destination, None)

    def follow(self, old: str, new: str) -> None:
        """A host has got another destination."""
        if any(old in group for group in self._read_groups()):
            self._share(new, old)
            self._share(old, None)

    def _try(self, host: Host, password: str) -> bool:
        host.password = password
        done = host.try_sudo()
        if done.status == SSH_FAILED:
            raise host.explain(done, "the connection is lost")
        if done.status:
            if _WRONG_PASSWORD.search(done.errors):
                return False
            check_sudo(host, done)
            raise HostError(*done.error_lines, "cannot become root; try again once this works there: sudo env true")
        self._accepted[host.login.destination] = password
        return True

    def _read_groups(self) -> list[list[str]]:
        return [line.split() for line in read_text(self.path).splitlines()]

    def _share(self, own: str, other: str | None) -> None:
        """Record that `own` has the password of `other`, or of no other destination."""
        groups = [[one for one in group if one != own] for group in self._read_groups()]
        if other is not None:
            joined = next((group for group in groups if other in group), [other])
            groups = [*(group for group in groups if group is not joined), [*joined, own]]
        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        write_file(self.path, "".join(f"{' '.join(group)}\n" for group in groups if len(group) > 1).encode())
