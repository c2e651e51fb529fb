"""Make systemd report a failure while a node doesn't run with what root has written, although the node keeps running.

Two things fail in the agent's place:

- wesher-settings.service, which `systemctl --failed` then lists. It runs `verify`, again whenever the file changes.
- The job of whoever has started or restarted the agent. Cancelling a job leaves its unit alone, and systemctl exits
  with an error (`bus_job_method_cancel` and `check_wait_response` in systemd 247 to 257). A command that failed would
  have systemd stop the agent, and a failed Requires= would keep it from starting.

The instance's `alarm_file` exists for as long as that lasts, so that an ordinary start needs no further Python.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from wesher.admin.diagnosis.host.settings_file import find_edit, find_mistake
from wesher.admin.settings.file import hold_lock
from wesher.common.host.files import write_file
from wesher.common.host.programs import run_program
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import show_unit, systemctl
from wesher.common.wording.advice import update_setup

_VERIFY_TIMEOUT_S: Final = 15.0


def raise_alarm(instance: Instance) -> None:
    """Have the instance's settings unit find the mistake, and fail. A node that keeps retrying its start only does that
    once."""
    if not os.path.exists(instance.alarm_file):
        _mark(instance)
        run_program("systemctl", "start", "--no-block", instance.get_unit("settings"))


def verify(instance: Instance) -> None:
    """Raise UserError unless the node runs with what root has written, or has stopped and would start with that."""
    unit = instance.get_unit()
    update_setup(service=unit)

    fault = find_mistake(instance)
    if fault is None:
        with hold_lock(instance.lock_file, on_wait=lambda: None):  # `wesher set` may be putting the file in force
            if show_unit(unit, "ActiveState")["ActiveState"] not in ("inactive", "failed"):
                fault = find_edit(instance)

    if fault is not None:
        _mark(instance)
        raise UserError(str(fault))
    _clear(instance)


def conclude_start(instance: Instance) -> None:
    """End the alarm now that the agent has started, or if the mistake is still there, fail the start's job."""
    unit = instance.get_unit()
    update_setup(service=unit)

    fault = find_mistake(instance)
    if fault is None:
        _clear(instance)
        return

    messages.error(str(fault))
    with suppress(TimeoutError):
        run_program("systemctl", "start", instance.get_unit("settings"), timeout_s=_VERIFY_TIMEOUT_S)

    # Nobody waits for the job at boot or after a crash, and its failure would stop the units that require the mesh.
    agent = show_unit(unit, "Job", "NRestarts", "ActiveEnterTimestampMonotonic")
    is_first_start = agent["ActiveEnterTimestampMonotonic"] == "0"
    is_booting = run_program("systemctl", "is-system-running").stdout.strip() in ("initializing", "starting")
    if (is_first_start and is_booting) or agent["NRestarts"] != "0":
        return
    if agent["Job"]:  # without a number, systemctl would cancel every job
        systemctl("cancel", agent["Job"])


def _mark(instance: Instance) -> None:
    try:
        write_file(instance.alarm_file, b"", durable=False)
    except OSError as error:
        raise UserError(f"cannot write {instance.alarm_file}: {error.strerror}; free up space in /run") from None


def _clear(instance: Instance) -> None:
    with suppress(FileNotFoundError):
        os.unlink(instance.alarm_file)
    unit = instance.get_unit("settings")
    run_program("systemctl", "stop", "--no-block", f"{unit}.path")
    run_program("systemctl", "reset-failed", f"{unit}.service")
