"""The settings of a node in containers. They come from the environment, so a command can only compare them."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from typing import Final

from wesher.common.config.changes import list_differences
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.config.settings import Settings
from wesher.common.output.messages import NotPossibleInContainer
from wesher.common.service.running_helper import find_helper

_PUBLISHED: Final = (
    "owner",
    "unsigned",
    "allow",
    "guests",
    "accept-routes",
    "inside",
    "forward-from",
    "hosts-suffix",
    "aliases",
    "split-dns",
    "overlay-net",
    "wireguard-port",
)
"""The helper's container has an environment of its own, and for these, what it has published is what counts."""


def read_container_settings() -> Settings:
    """Return the settings in this container's environment, overridden by those that the helper has published."""
    variables = dict(os.environ)
    if helper := find_helper(Settings(os.environ).get_text("interface")):
        for name in _PUBLISHED:
            variables[OPTIONS_BY_NAME[name].env_var] = helper.settings.get(name, "")
    return Settings(variables)


def require_settings(settings: Settings, changes: Mapping[str, str]) -> None:
    """Check that the `changes` have been made already. If not, raise NotPossibleInContainer with the variables to
    set."""
    if missing := list_differences(settings.variables, changes):
        words = " ".join(f"{change.option.env_var}={shlex.quote(change.new)}" for change in missing)
        raise NotPossibleInContainer(
            f"a container takes its settings from its environment; recreate both of wesher's with {words}"
        )
