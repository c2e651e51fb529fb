"""Report whatever root has written into the settings file or the key file that the node doesn't run with.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from wesher.admin.control.in_force import list_edits, name_edits, read_in_force
from wesher.common.config.changes import check_settings
from wesher.common.host.files import read_text
from wesher.common.output.messages import UserError
from wesher.common.service.instance import BadSettingsFile, Instance, read_env_file
from wesher.common.service.running_helper import find_helper_service
from wesher.common.service.systemd import (
    BadEnvironmentFile,
    NoUnit,
    can_run_services,
    find_key_credential,
    read_service,
)
from wesher.common.wording.advice import update_setup
from wesher.common.wording.faults import Diagnosis, Fault


def find_mistake(instance: Instance) -> Diagnosis | None:
    """Return the fault if the instance's settings or its key file can't be used. Raises UserError if this user may not
    read the settings."""
    try:
        instance.read_file()
        service = read_service(instance.get_unit())  # a drop-in may name further files
    except (BadSettingsFile, BadEnvironmentFile) as error:
        return Fault.BAD_SETTINGS_FILE(mistake=error)
    except NoUnit:
        return None

    try:
        check_settings(service.options)
    except ValueError as conflict:  # with an option in a drop-in
        return Fault.BAD_SETTINGS_FILE(mistake=f"{instance.settings_file}: {conflict}")

    key_file = find_key_credential(service.settings)
    if key_file and os.path.isfile(key_file) and key_file == service.options.get_explicit("cluster-key-file"):
        from wesher.launcher.identity.keys import BadKeyFile, read_key_file  # noqa: PLC0415 - most nodes have no key file

        try:
            read_key_file(key_file, warn=lambda _: None)
        except BadKeyFile as error:
            return Fault.BAD_KEY_FILE(mistake=error)
    return None


def find_edit(instance: Instance) -> Diagnosis | None:
    """Return the fault if a running node's file, which has no mistake, has been edited since the node has read it."""
    edits = list_edits(instance, instance.read_text())
    if not edits:
        return None
    return Fault.SETTINGS_NOT_IN_FORCE(path=instance.settings_file, names=name_edits(edits))


def find_bad_settings_file(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if the daemon on `interface` takes its settings from a file, and doesn't run with what that has."""
    service = find_helper_service(interface)
    _, _, instance_name = service.partition("@")
    instance = Instance(instance_name)

    # Without the units, only `wesher service run` reads the file, and that leaves a copy of the last good one.
    if not service and (not os.path.exists(instance.last_good_file) or can_run_services()):
        return
    update_setup(service=service)

    has_alarm = os.path.exists(instance.alarm_file)
    if os.geteuid() != 0:
        try:
            read_env_file(instance.settings_file)
        except BadSettingsFile as error:
            yield Fault.BAD_SETTINGS_FILE(mistake=error)
            return
        except UserError:  # the settings are private
            pass
        if has_alarm:
            yield Fault.SETTINGS_WITHHELD()
        return

    try:
        is_untouched = not has_alarm and read_text(instance.settings_file) == read_in_force(instance)
    except OSError:
        is_untouched = False
    if is_untouched:  # the usual case, which needn't wait for systemd
        return

    fault = find_mistake(instance)
    if fault is None and not os.path.exists(instance.trial_file):
        fault = find_edit(instance)
    if fault is not None:
        yield fault
