"""The daemon's options, as `wesher agent` and `wesher check` get them from click."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click
from click.core import ParameterSource

from wesher.common.config.start_options import StartOptions


def collect_options(values: Mapping[str, Any]) -> StartOptions:
    """Return the running command's options, given the keyword arguments that click passed to it."""
    sources = {name.replace("_", "-"): click.get_current_context().get_parameter_source(name) for name in values}
    return StartOptions.from_values(
        values,
        explicit_names={name for name, source in sources.items() if source is not ParameterSource.DEFAULT},
        command_line_names={name for name, source in sources.items() if source is ParameterSource.COMMANDLINE},
    )
