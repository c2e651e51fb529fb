"""Find out which start `wesher check` is about: that of an installed service, or one by hand."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from wesher.admin.settings.new_mesh import choose_new_net, is_founding
from wesher.common.config.options import DAEMON_OPTIONS, OPTIONS_BY_NAME
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.instance import OPTIONS_BY_VARIABLE, BadSettingsFile, Instance, read_env_file
from wesher.common.service.running_helper import find_helper
from wesher.common.service.systemd import (
    BadEnvironmentFile,
    NoUnit,
    Service,
    can_run_services,
    extract_option,
    is_installed,
    read_service,
)
from wesher.common.wording.advice import update_setup


class BadSettings(Exception):
    """The settings file has a mistake, which is then the only finding."""


class UnknownUnit(Exception):
    """The service's options cannot be determined."""


class Subject(NamedTuple):
    """The arguments to check, and the service that they come from, if any."""

    words: list[str]
    service: Service | None = None


def choose_subject(args: Sequence[str]) -> Subject:
    """Return what the arguments of `wesher check` stand for. Raises BadSettings or UnknownUnit.

    A service's options take the place of --unit, and its WESHER_ variables replace this process's, which a service
    never sees.
    """
    unit, other_args = extract_option("--unit", args)
    has_options = any(argument != "--json" for argument in args)
    if not has_options and _is_service_meant():
        unit = "wesher"

    if unit is None:
        if not has_options and not can_run_services():
            try:
                read_env_file(Instance().settings_file)  # as `wesher service run` would
            except BadSettingsFile as error:
                raise BadSettings(str(error)) from None
            except UserError:  # the settings are private
                pass
        return Subject(list(args))

    try:
        with suppress(CommandError):  # the administrator's own unit has no settings file of ours
            read_env_file(Instance.of_unit(unit).settings_file)
        service = read_service(unit, unchecked=OPTIONS_BY_VARIABLE)  # never the last good settings
    except (BadSettingsFile, BadEnvironmentFile) as error:
        raise BadSettings(str(error)) from None
    except NoUnit as error:
        raise UnknownUnit(str(error)) from None

    for variable in list(os.environ):
        if variable.startswith("WESHER_"):
            del os.environ[variable]
    os.environ.update(service.variables)
    if is_founding(service) and set(other_args) <= {"--json"}:
        os.environ["WESHER_OVERLAY_NET"] = str(choose_new_net(service.options))  # like the one that it will choose

    helper_unit = (service.helper or service.settings)["Id"]
    update_setup(service=helper_unit.removesuffix(".service"))  # so that suggested commands name this unit
    return Subject([*service.words, *other_args], service)


def _is_service_meant() -> bool:
    """Return whether the service is installed, and nothing shows that this user starts wesher by hand instead."""
    helper = find_helper(OPTIONS_BY_NAME["interface"].default)
    if any(os.environ.get(option.env_var) for option in DAEMON_OPTIONS):
        return False
    if helper and not helper.settings.get("service"):  # it was started by hand
        return False
    with suppress(NoUnit):
        return can_run_services() and is_installed("wesher")
    return False
