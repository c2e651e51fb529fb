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
        """Return the option's value, or None if it has neither a text nor a default. Raises ValueError."""
        text = self.get_text(name)
        return OPTIONS_BY_NAME[name].parse(text) if text else None

    def parse_if_valid(self, name: str) -> Any:
        """Like `parse`, but return None for an invalid value."""
        with suppress(ValueError):
            return self.parse(name)
        return None

    def list_destinations(self) -> list[Destination]:
        """An invalid option counts as unset, since no agent starts with it."""
        cluster_port = self.parse_if_valid("cluster-port") or Settings({}).parse("cluster-port")
        return list_destinations(cluster_port, self.parse_if_valid("join") or (), self.parse_if_valid("routes") or ())

    @property
    def state_file(self) -> str:
        return locate_state_file(self.get_text("state-dir"), self.get_text("interface"))


@dataclass(frozen=True, slots=True)
class Instance:
    """`name` is `lab` for wesher@lab, and "" for wesher.service."""

    name: str = ""

    @classmethod
    def of_unit(cls, unit: str) -> Instance:
        """Return the instance whose agent is `unit`. Raises CommandError for any other service."""
        found = re.fullmatch(r"wesher(?:@([^/]+))?", unit.removesuffix(".service"))
        if found is None:
            raise CommandError(f"{unit} is not one of wesher's services; use wesher or wesher@NAME")
        return cls(found[1] or "")

    def get_unit(self, part: str = "") -> str:
        """Return the name, without `.service`, of the agent's unit or of another `part`, such as `privhelper`."""
        return f"wesher{part and '-'}{part}{self.name and '@'}{self.name}"

    @property
    def _suffix(self) -> str:
        return self.name and f"-{self.name}"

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
        """Return what the file says, on top of what the units derive from the instance's name. Raises UserError."""
        try:
            with open(self.settings_file, encoding="utf-8", errors="replace") as file:
                text = file.read()
        except FileNotFoundError:
            text = ""
        except OSError as error:
            raise UserError(f"{self.settings_file} cannot be read: {error.strerror}; use sudo") from None
        derived = {
            OPTIONS_BY_NAME[name].env_var: f"{OPTIONS_BY_NAME[name].default}{self._suffix}"
            for name in ("key-dir", "state-dir", "runtime-dir")
        }
        return Settings({"WESHER_INTERFACE": self.name, **derived, **read_variables(text)})


def read_variables(text: str) -> dict[str, str]:
    """Parse an environment file. A backslash doesn't continue a comment, as in systemd 254 and later."""
    lines = re.sub(r"(?m)^[ \t]*[#;].*", "", text).replace("\\\n", "")
    return {name: value for name, _, value in _ASSIGNMENT.findall(lines)}
