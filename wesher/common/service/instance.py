"""The units, files and settings of an installed mesh: wesher.service, or an instance such as wesher@lab.

Blocking and forwarding are set up by units that don't see the daemon's drop-ins, so they take their settings from the
instance's file, as `Instance.read_settings` does. What the daemon itself would start with is in systemd.py.

A settings file with a mistake counts for nothing, and a copy of the last good one takes its place for every reader.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from glob import glob
from typing import Final

from wesher.common.config.changes import check_settings, parse_setting
from wesher.common.config.env_file import Mistake, list_mistakes, parse_env_file
from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, OPTIONS_BY_NAME
from wesher.common.config.settings import Settings
from wesher.common.host.files import read_text
from wesher.common.output.messages import CommandError, UserError

SETTINGS_FILE: Final = "/etc/default/wesher"
_LAST_GOOD_SUFFIX: Final = ".last-good"
BACKUP_SUFFIX: Final = ".before-set"

_OPTIONS_IN_UNIT: Final = re.compile(r"(?m)^\s*(EnvironmentFile|ExecStart)\s*=|WESHER_(?!STATE_DIR=)")

OPTIONS_BY_VARIABLE: Final = {option.env_var: option for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}


class BadSettingsFile(UserError):
    """An environment file has a mistake, or even root can't read it."""


@dataclass(frozen=True, slots=True)
class Instance:
    """One installed mesh. `name` is `lab` for wesher@lab, and "" for wesher.service."""

    name: str = ""

    @classmethod
    def of_unit(cls, unit: str) -> Instance:
        """Return the instance whose agent is `unit`. Raises CommandError for any other service."""
        match = re.fullmatch(r"wesher(?:@([^/]+))?", unit.removesuffix(".service"))
        if match is None:
            raise CommandError(f"{unit} is not one of wesher's services; use wesher or wesher@NAME")
        return cls(match[1] or "")

    def get_unit(self, part: str = "") -> str:
        """Return the name, without `.service`, of the agent's unit or of another `part`, such as `privhelper`."""
        unit = "wesher"
        if part:
            unit += f"-{part}"
        if self.name:
            unit += f"@{self.name}"
        return unit

    @property
    def _suffix(self) -> str:
        return f"-{self.name}" if self.name else ""

    @property
    def settings_file(self) -> str:
        return f"{SETTINGS_FILE}{self._suffix}"

    @property
    def last_good_file(self) -> str:
        """The last settings without a mistake. Only root can read them, because they may include the cluster key."""
        return f"{self.settings_file}{_LAST_GOOD_SUFFIX}"

    @property
    def loaded_file(self) -> str:
        """The units' EnvironmentFile=, to which each of their starts copies the result of `read_text`."""
        return f"/run/wesher{self._suffix}.settings"

    @property
    def in_force_file(self) -> str:
        """The text that the running node has (admin/control/in_force.py)."""
        return f"{self.loaded_file}.in-force"

    @property
    def alarm_file(self) -> str:
        """Exists while systemd has to report that the node doesn't run with its settings (admin/settings/alarm.py)."""
        return f"{self.loaded_file}.alarm"

    @property
    def trial_file(self) -> str:
        """Exists while a change is on trial (admin/settings/file.py)."""
        return f"{os.path.realpath(self.settings_file)}{BACKUP_SUFFIX}"

    @property
    def retired_guests_file(self) -> str:
        return f"{self.settings_file}.retired-guests"

    @property
    def lock_file(self) -> str:
        return f"/run/wesher{self._suffix}.lock"

    def read_file(self) -> str:
        """Return the text of the settings file. Raises as `read_env_file` does, and BadSettingsFile if its options
        contradict each other, unless the units may supply what is missing."""
        text = read_env_file(self.settings_file)
        conflict = _find_conflict(text)
        if conflict and not self._has_options_in_units():
            raise BadSettingsFile(f"{self.settings_file}: {conflict}")
        return text

    def _has_options_in_units(self) -> bool:
        """Return whether the administrator's units or drop-ins pass options to the agent or the helper. This doesn't
        ask systemd, so that a reader in a sandbox gets the same answer."""
        paths = []
        for unit in (self.get_unit(), self.get_unit("privhelper")):
            for name in {unit, re.sub("@.*", "@", unit)}:
                for directory in ("/etc/systemd/system", "/run/systemd/system"):
                    paths += glob(f"{directory}/{name}.service") + glob(f"{directory}/{name}.service.d/*.conf")

        for path in paths:
            with suppress(OSError):
                if _OPTIONS_IN_UNIT.search(read_text(path)):
                    return True
        return False

    def read_text(self, warn: Callable[[str], None] | None = None, *, unchecked: Collection[str] = ()) -> str:
        """Return the text of the settings file or, if that has a mistake, `warn` and return the last good one.

        `unchecked` is as in `read_env_file`. Raises BadSettingsFile if there is no good text, and UserError if this
        user may not read the file.
        """
        try:
            # Without last good settings, a conflict stops the start anyway, and the blocking still needs the file.
            if unchecked or not os.path.exists(self.last_good_file):
                return read_env_file(self.settings_file, unchecked=unchecked)
            return self.read_file()
        except BadSettingsFile as mistake:
            try:
                with open(self.last_good_file, encoding="utf-8", errors="surrogateescape", newline="") as file:
                    text = file.read()
            except OSError:
                raise mistake from None
            if warn is not None:
                warn(f"using the last good settings, from {self.last_good_file}, because of {mistake}")
            return text

    def read_settings(self, warn: Callable[[str], None] | None = None) -> Settings:
        """Return the settings in `read_text`, on top of what the units derive from the instance's name. Without
        last good ones, values may be invalid. Raises UserError for any other mistake, or if the file can't be read."""
        try:
            text = self.read_text(warn)
        except BadSettingsFile:
            text = read_env_file(self.settings_file, unchecked=OPTIONS_BY_VARIABLE)

        derived_variables = {"WESHER_INTERFACE": self.name}
        for name in ("key-dir", "state-dir", "runtime-dir"):
            option = OPTIONS_BY_NAME[name]
            derived_variables[option.env_var] = f"{option.default}{self._suffix}"
        return Settings(derived_variables | read_variables(text))


@lru_cache(maxsize=1)  # a start reads the file several times, and it may have thousands of rules
def _find_conflict(text: str) -> str:
    try:
        check_settings(read_variables(text))
    except ValueError as error:
        return str(error)
    return ""


def read_env_file(path: str, *, unchecked: Collection[str] = ()) -> str:
    """Return the text of an environment file, or "" if there is none. Raises BadSettingsFile as `check_env_text`
    does, if root can't read the file or if it has lost all its content, and UserError if another user can't."""
    if os.path.islink(path) and not os.path.exists(path):
        raise BadSettingsFile(f"{path}: it is a link to a file that doesn't exist; restore that, or delete the link")
    try:
        text = read_text(path)
    except OSError as error:
        if isinstance(error, PermissionError) and os.geteuid() != 0:
            raise UserError(f"{path} cannot be read: {error.strerror}; use sudo") from None
        raise BadSettingsFile(f"{path}: it cannot be read ({error.strerror}); repair or replace it") from None
    check_env_text(path, text, unchecked=unchecked)

    # An editor on a full disk can leave an empty file, and that must not turn the access rules off.
    if not text.strip():
        last_good = f"{path}{_LAST_GOOD_SUFFIX}"
        with suppress(OSError):
            if read_variables(read_text(last_good)).get("WESHER_ALLOW"):
                raise BadSettingsFile(
                    f"{path}: it is empty or missing, although this node had access rules; restore it from "
                    f"{last_good}, or delete that too"
                )
    return text


def check_env_text(path: str, text: str, *, unchecked: Collection[str] = ()) -> None:
    """Raise BadSettingsFile for the first mistake in the `text` of the file `path`. The `unchecked` variables may have
    invalid values, so that a command can replace them."""
    mistakes = list_mistakes(text, OPTIONS_BY_VARIABLE)

    last_assignments = {assignment.name: assignment for assignment in parse_env_file(text).assignments}
    for line, name, value in last_assignments.values():
        if name in OPTIONS_BY_VARIABLE and name not in unchecked:
            try:
                parse_setting(OPTIONS_BY_VARIABLE[name], value)
            except ValueError as error:
                mistakes.append(Mistake(line, str(error)))

    if mistakes:
        raise BadSettingsFile(min(mistakes).describe(path))


def read_variables(text: str) -> dict[str, str]:
    """Return the variables in the text of an environment file. Lines with a mistake are skipped, so check it first."""
    return {name: value for _, name, value in parse_env_file(text).assignments}
