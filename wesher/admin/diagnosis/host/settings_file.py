"""Report a mistake in the settings file, which keeps every change in that file from taking effect."""

from __future__ import annotations

import os
from collections.abc import Iterator

from wesher.common.output.messages import UserError
from wesher.common.service.instance import BadSettingsFile, Instance, read_env_file
from wesher.common.service.running_helper import find_helper_service
from wesher.common.service.systemd import has_systemd
from wesher.common.wording.faults import Diagnosis, Fault


def find_bad_settings_file(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if the daemon on `interface` takes its settings from a file that has a mistake."""
    service = find_helper_service(interface)
    _, _, instance_name = service.partition("@")
    instance = Instance(instance_name)
    try:
        read_env_file(instance.settings_file)
    except BadSettingsFile as error:
        # Without systemd, only `wesher service run` reads the file, and that leaves a copy of the last good one.
        is_run_from_file = not has_systemd() and os.path.exists(instance.last_good_file)
        if service or is_run_from_file:
            yield Fault.BAD_SETTINGS_FILE(mistake=error)
    except UserError:  # the settings are private
        return
