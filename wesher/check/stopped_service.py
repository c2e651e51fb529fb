"""Find the service whose daemon does not run, so that the error message of a command can name it."""

from __future__ import annotations

import os
import subprocess
from typing import Final

from wesher.launcher.processes.spawn import BASE_ENVIRONMENT

_TIMEOUT_S: Final = 2.0

_REMEDIES: Final = {
    "new": "to join a mesh, run: sudo wesher join; otherwise: sudo systemctl start {name}",
    "inactive": "start it with: sudo systemctl start {name}",
    "failed": "see sudo journalctl -u {name}, and start it with: sudo systemctl start {name}",
}
_DEFAULT_REMEDY: Final = "try again in a few seconds, or see: sudo journalctl -u {name}"
"""The remedies by the state of the service. In all other states, systemd is starting or stopping it."""


def has_systemd() -> bool:
    """Return whether systemd runs the services of this machine (sd_booted(3))."""
    return os.path.isdir("/run/systemd/system")


def describe_stopped_service(instance: str) -> str:
    """Return the state of the installed service and a remedy, as a part of a sentence.

    `instance` is `lab` for the service `wesher@lab`, and empty for `wesher`. The text is empty if no service is
    installed, if it runs, or if there is no systemd.
    """
    if not has_systemd():
        return ""
    name = f"wesher@{instance}.service" if instance else "wesher.service"
    command = ["systemctl", "show", "--property=Id,LoadState,ActiveState,UnitFileState", "--", name]
    try:
        done = subprocess.run(  # noqa: S603 - found in a fixed PATH
            command, capture_output=True, text=True, check=False, env=BASE_ENVIRONMENT, timeout=_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return describe_service(done.stdout)


def describe_service(properties: str) -> str:
    """Return the text of `describe_stopped_service`. `properties` is the output of `systemctl show`."""
    service = dict(line.split("=", 1) for line in properties.splitlines())
    if service.get("LoadState") != "loaded" or service["ActiveState"] == "active":
        return ""
    name, state = service["Id"].removesuffix(".service"), service["ActiveState"]
    is_new = state == "inactive" and service["UnitFileState"] != "enabled"  # a start would begin another mesh
    if is_new and "@" in name:  # systemd loads any instance, even a misspelled one
        return ""
    remedy = _REMEDIES.get("new" if is_new else state, _DEFAULT_REMEDY).format(name=name)
    return f"the service {name} is {state}; {remedy}"
