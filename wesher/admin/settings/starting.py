"""What root does with the settings before each start of the agent, under systemd or by hand."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from wesher.admin.control.in_force import record_in_force
from wesher.admin.diagnosis.host.settings_file import find_mistake
from wesher.admin.settings.alarm import raise_alarm
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.loading import load_settings
from wesher.admin.settings.new_mesh import is_founding, save_new_net
from wesher.admin.settings.service import rerun_earlier_units
from wesher.common.config.changes import check_settings
from wesher.common.host.files import read_text
from wesher.common.output.messages import CommandError, UserError, warn
from wesher.common.service.instance import Instance, read_variables
from wesher.common.service.systemd import BadEnvironmentFile, NoUnit, Service, read_service
from wesher.launcher.units import refresh_helper


def prepare_agent_start(unit: str, report: Callable[[str], None]) -> None:
    """Load the settings for the agent's `unit`, save them as the last good ones, and bring the helper in line. A
    mistake raises the alarm (alarm.py). Raises UserError if the agent must not start."""
    try:
        instance = Instance.of_unit(unit)
    except CommandError:  # the administrator's own unit, which has no settings file of ours
        instance = None

    try:
        service = read_service(unit)
    except BadEnvironmentFile as error:
        if instance is not None:
            raise_alarm(instance)
            with suppress(FileNotFoundError):  # whatever mends the file has to start the agent too
                os.unlink(instance.in_force_file)
        raise UserError(str(error)) from None
    except NoUnit:  # `refresh_helper` reports that
        service = None

    if instance is None:
        refresh_helper(unit, report)
        return

    has_new_net = service is not None and _settle(instance, service, report)
    if find_mistake(instance):
        raise_alarm(instance)
    load_settings(instance)
    text = read_text(instance.loaded_file)

    if has_new_net:
        rerun_earlier_units(unit)
    refresh_helper(unit, report)
    _record(instance, text)


def run_by_hand(report: Callable[[str], None]) -> NoReturn:
    """Become the daemon, with the settings that wesher.service would have. Raises UserError if there are no good
    ones."""
    instance = Instance()
    variables = {**os.environ, **read_variables(instance.read_text(warn))}
    if _settle(instance, Service(words=(), variables=variables, settings={}, helper=None), report):
        variables |= read_variables(instance.read_text())
    _record(instance, instance.read_text())
    os.execve(sys.executable, [sys.executable, "-I", "-m", "wesher"], variables)  # noqa: S606 - this program


def _record(instance: Instance, text: str) -> None:
    try:
        record_in_force(instance, text)
    except OSError as error:
        raise UserError(f"cannot write {instance.in_force_file}: {error.strerror}; free up space in /run") from None


def _settle(instance: Instance, service: Service, report: Callable[[str], None]) -> bool:
    """Make the lasting changes that precede a start: an overlay net if the `service` founds a mesh, and the copy of the
    last good settings. Return whether there is a new overlay net. Raises UserError if that can't be saved."""
    file = SettingsFile.of_service(instance.get_unit())
    needs_net = is_founding(service)
    if needs_net:
        net = save_new_net(file, service.options)
        report(f"this node starts a new mesh in the overlay net {net}, which is now in {instance.settings_file}")

    # The end of a trial saves the settings that it leaves in place. A conflict with a drop-in stops the start.
    if not file.is_on_trial:
        with suppress(ValueError):
            if not needs_net:
                check_settings(service.options.variables)
            file.save_as_last_good()
    return needs_net
