"""The settings of a node in containers. They come from the environment, so a command can only compare them."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from typing import Final

from wesher.host.instance import Settings
from wesher.host.running_helper import find_helper
from wesher.messages import NotPossibleInContainer
from wesher.options import OPTIONS_BY_NAME, describe_value
from wesher.settings.changes import SETTABLE

_PUBLISHED: Final = ("owner", "unsigned", "allow", "accept-routes", "hosts-suffix", "overlay-net", "wireguard-port")
"""The helper's container has an environment of its own, and for these, what it has published is what counts."""


def read_container_settings() -> Settings:
    variables = dict(os.environ)
    if helper := find_helper(Settings(os.environ).get_text("interface")):
        variables |= {OPTIONS_BY_NAME[name].env_var: helper.settings.get(name, "") for name in _PUBLISHED}
    return Settings(variables)


def require_settings(settings: Settings, changes: Mapping[str, str]) -> None:
    """Raise NotPossibleInContainer, with the variables to set, unless the `changes` have been made already."""
    wanted = Settings({**settings.variables, **changes})
    missing = [
        f"{option.env_var}={shlex.quote(changes[option.env_var])}"
        for option in SETTABLE.values()
        if option.env_var in changes and _normalize(settings, option.name) != _normalize(wanted, option.name)
    ]
    if missing:
        raise NotPossibleInContainer(
            f"a container takes its settings from its environment; recreate both of wesher's with {' '.join(missing)}"
        )


def _normalize(settings: Settings, name: str) -> str:
    """The helper publishes a value in its own spelling."""
    return describe_value(settings.parse(name)) if name in _PUBLISHED else settings.get_text(name)
