"""Get the hosts' sudo passwords from the user.

A password goes only to the host that the user has typed it for, and to those that they have confirmed as sharing it,
since any other could be asking just to collect it. The ssh destinations that share one form a *group*. The groups are
stored, but the passwords never are.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from wesher.common.host.files import read_text, write_file
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile
from wesher.owner import terminal
from wesher.owner.remote.connection import SSH_FAILED
from wesher.owner.remote.login_errors import check_sudo
from wesher.owner.remote.ssh import Host, HostError

_WRONG_PASSWORD: Final = re.compile("(?i)incorrect (password|authentication)|(sorry|failed), try again")
"""In the words of sudo and of sudo-rs."""


class WrongPassword(HostError):
    """sudo has rejected the password that the user has typed."""


@dataclass(eq=False)
class Passwords:
    """The sudo passwords of one command. Each line of the file at `path` lists destinations that share theirs."""

    path: str
    _accepted: dict[str, str] = field(default_factory=dict, repr=False)  # by destination
    _last_typed_for: str = ""  # the last destination for which a password was typed

    def provide(self, host: Host, *, may_share: bool = True) -> None:
        """Give the host a password that its sudo accepts. Ask the user, unless one that we already have works.

        With `may_share`, the prompt offers to reuse the password that the user has typed last. It doesn't for a host
        that is already recorded as sharing its password with a group.

        Raises WrongPassword if sudo rejects their answer, and HostError if there is no terminal, or if sudo fails for
        another reason.
        """
        destination = host.login.destination
        sharers = self._find_sharers(destination)  # the destinations in its group, if it has one
        known_passwords = [self._accepted[other] for other in (destination, *sharers) if other in self._accepted]
        if known_passwords:
            if self._try(host, known_passwords[0]):
                return
            # The host's password has changed, so it no longer shares one with anybody.
            self._leave_group(destination)
            sharers = []

        if may_share and not sharers:
            self._ask(host, sharers, suggested_partner=self._last_typed_for)
        else:
            self._ask(host, sharers)

    def _ask(self, host: Host, sharers: Sequence[str], suggested_partner: str = "") -> None:
        """Have the user type the host's password, and try it.

        `sharers` are the destinations that are recorded as having the same password, and the prompt names them all.
        `suggested_partner` is a destination whose password we know, which the user can reuse by just pressing Enter.
        """
        if not terminal.has_terminal():
            raise HostError(
                "sudo wants a password, and there is no terminal; log in as root, or allow sudo without one"
            )
        destination = host.login.destination
        subject = ", ".join(sharers) or destination
        hint = f" (press Enter if it is the same as on {suggested_partner})" if suggested_partner else ""
        typed = terminal.read_password(f"sudo password on {subject}{hint}: ")

        is_reused = bool(suggested_partner) and not typed
        password = self._accepted[suggested_partner] if is_reused else typed
        if not self._try(host, password):
            raise WrongPassword("sudo did not accept the password")

        if is_reused:
            self._join_group(destination, suggested_partner)
        else:
            self._last_typed_for = destination

    def stop_sharing(self, destination: str) -> None:
        """Take a destination out of its group, so that it only gets a password that is typed for it."""
        if self._find_sharers(destination):
            self._leave_group(destination)

    def follow(self, old: str, new: str) -> None:
        """Record that a host's ssh destination has changed from `old` to `new`, so that it stays in its group."""
        if self._find_sharers(old):
            self._join_group(new, old)
            self._leave_group(old)

    def _try(self, host: Host, password: str) -> bool:
        """Give the host a password, and return whether its sudo accepts it. Raises HostError for other failures."""
        host.password = password
        done = host.try_sudo()
        if done.status == 0:
            self._accepted[host.login.destination] = password
            return True

        if done.status == SSH_FAILED:
            raise host.explain(done, "the connection is lost")
        if _WRONG_PASSWORD.search(done.errors):
            return False
        check_sudo(host, done)  # raises a more helpful error if it recognises the cause
        raise HostError(*done.error_lines, "cannot become root; try again once this works there: sudo env true")

    def _find_sharers(self, destination: str) -> list[str]:
        """Return the group that has this destination, or an empty list if it shares its password with no other."""
        for group in self._read_groups():
            if destination in group:
                return group
        return []

    def _read_groups(self) -> list[list[str]]:
        """Return the destinations in each stored group. Raises CommandError if the file's format is too new for us."""
        text = read_text(self.path)
        try:
            StoredFile.SUDO_GROUPS.check_text(self.path, text)
        except LaterFormat as error:
            raise CommandError(str(error)) from None
        return [line.split() for line in text.splitlines()]

    def _join_group(self, destination: str, partner: str) -> None:
        """Record that `destination` has the same password as `partner`."""
        self._leave_group(destination)
        partners = self._find_sharers(partner) or [partner]
        other_groups = [group for group in self._read_groups() if partner not in group]
        self._write_groups([*other_groups, [*partners, destination]])

    def _leave_group(self, destination: str) -> None:
        """Record that `destination` shares its password with no other."""
        groups = self._read_groups()
        for group in groups:
            if destination in group:
                group.remove(destination)
        self._write_groups(groups)

    def _write_groups(self, groups: Sequence[Sequence[str]]) -> None:
        lines = [" ".join(group) + "\n" for group in groups if len(group) > 1]
        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        write_file(self.path, "".join(lines).encode())
