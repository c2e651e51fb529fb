"""The units, files and settings of an installed mesh: wesher.service, or an instance such as wesher@lab.

Blocking and forwarding are set up by units that don't see the daemon's drop-ins, so they take their settings from the
instance's file, as `Instance.read_settings` does. What the daemon itself would start with is in systemd.py.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from wesher.common.config.destinations import Destination, list_destinations
from wesher.common.config.options import OPTIONS_BY_NAME, locate_state_file
from wesher.common.output.messages import CommandError, UserError

SETTINGS_FILE: Final = "/etc/default/wesher"

_ASSIGNMENT: Final = re.compile(r"""^[ \t]*(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t\r]*$""", re.MULTILINE)
"""A line of an environment file: the name, the quote and the value."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The options that a set of WESHER_ variables stands for. A variable that is missing or empty means the default."""

    variables: Mapping[str, str]

    def get_explicit(self, name: str) -> str:
        """Return the text of an option such as `overlay-net`, or "" if it isn't set."""
        return self.variables.get(OPTIONS_BY_NAME[name].env_var, "")

    def get_text(self, name: str) -> str:
        return self.get_explicit(name) or OPTIONS_BY_NAME[name].default

    def parse(self, name: str) -> Any:
        """Return the option's value, or None if it has neither a text nor a default. Raises ValueError if it is
        invalid."""
        text = self.get_text(name)
        return OPTIONS_BY_NAME[name].parse(text) if text else None

    def parse_if_valid(self, name: str) -> Any:
        """Like `parse`, but return None for an invalid value."""
        with suppress(ValueError):
            return self.parse(name)
        return None

    def list_destinations(self) -> list[Destination]:
        """Return where these settings make the agent open TCP connections. An invalid option counts as unset, since no
        agent starts with it."""
        cluster_port = self.parse_if_valid("cluster-port")
        if cluster_port is None:
            cluster_port = Settings({}).parse("cluster-port")  # the default
        contacts = self.parse_if_valid("join") or ()
        routes = self.parse_if_valid("routes") or ()
        return list_destinations(cluster_port, contacts, routes)

    @property
    def state_file(self) -> str:
        return locate_state_file(self.get_text("state-dir"), self.get_text("interface"))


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
    def retired_guests_file(self) -> str:
        return f"{self.settings_file}.retired-guests"

    @property
    def lock_file(self) -> str:
        return f"/run/wesher{self._suffix}.lock"

    def read_settings(self) -> Settings:
        """Return what the settings file says, on top of what the units derive from the instance's name. Raises
        UserError if the file exists but can't be read."""
        try:
            with open(self.settings_file, encoding="utf-8", errors="replace") as file:
                text = file.read()
        except FileNotFoundError:
            text = ""
        except OSError as error:
            raise UserError(f"{self.settings_file} cannot be read: {error.strerror}; use sudo") from None

        derived_variables = {"WESHER_INTERFACE": self.name}
        for name in ("key-dir", "state-dir", "runtime-dir"):
            option = OPTIONS_BY_NAME[name]
            derived_variables[option.env_var] = f"{option.default}{self._suffix}"
        return Settings(derived_variables | read_variables(text))


def read_variables(text: str) -> dict[str, str]:
    """Parse an environment file. A backslash doesn't continue a comment, as in systemd 254 and later."""
    without_comments = re.sub(r"(?m)^[ \t]*[#;].*", "", text)
    joined_lines = without_comments.replace("\\\n", "")
    return {name: value for name, _, value in _ASSIGNMENT.findall(joined_lines)}
