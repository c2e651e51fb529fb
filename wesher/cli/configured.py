"""The settings that the administrator has given to the running daemon.

An attacker may control the agent. So a command that passes a setting on, or makes a firewall command with it, does not
take it from the agent's answer. It reads the helper's settings file (running_helper.py).
"""

from __future__ import annotations

import os
from typing import Any

from wesher.cli.control_client import CommandError
from wesher.launcher.processes.running_helper import find_helper
from wesher.options import OPTIONS_BY_NAME


class ConfiguredSettings:
    """The settings of the daemon for `interface`. If its helper is not visible, for example because this container
    lacks its volume, they are those in the environment."""

    def __init__(self, interface: str) -> None:
        helper = find_helper(interface)
        self._settings = {} if helper is None else helper.settings

    def find(self, name: str) -> str | None:
        """Return the text of a setting with which the helper was started, or None if the helper is not visible."""
        return self._settings.get(name)

    def get_text(self, name: str) -> str:
        """Return the text of an option. If the helper was not started with it, this is the one in the environment."""
        given, option = self.find(name), OPTIONS_BY_NAME[name]
        return os.environ.get(option.env_var) or option.default if given is None else given

    def get(self, name: str, reported: object) -> Any:
        """Return the value of an option. `reported` is the value that the agent reports. Raises CommandError if it is
        another one."""
        option, text = OPTIONS_BY_NAME[name], self.get_text(name)
        value = option.parse(text) if text else ""
        if value != reported:
            raise CommandError(
                f"the daemon reports another --{name} than {value or 'none'}, which this command has found; use sudo, "
                f"or set {option.env_var} for this command as for the daemon"
            )
        return value
