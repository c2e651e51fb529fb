"""Find out whether the agent's egress table (launcher/sandbox/egress.py) has gone missing, without asking the agent."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import ConfiguredSettings
from wesher.common.service.systemd import show_unit
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.launcher.sandbox.egress import NO_TABLE_STATUS, is_confined


def find_lost_egress_table(interface: str) -> Iterator[Diagnosis]:
    """Only root and the agent's own user can tell."""
    settings = ConfiguredSettings(interface)
    name, _, instance = (settings.recall("service") or "").partition("@")
    if uid := settings.recall("confined-uid"):
        if _is_unconfined(uid):
            yield Fault.AGENT_NOT_CONFINED()
    elif name == "wesher-privhelper" and os.geteuid() == 0:
        with suppress(UserError):
            yield from _check_service(Instance(instance))


def _check_service(instance: Instance) -> Iterator[Diagnosis]:
    unit = instance.get_unit("egress")
    state = show_unit(unit, "LoadState", "ActiveState", "NRestarts", "ExecMainStatus", "Result")
    is_meant = state["LoadState"] == "loaded" and state["ExecMainStatus"] != str(NO_TABLE_STATUS)
    if is_meant and _is_unconfined(show_unit(instance.get_unit(), "UID")["UID"]):
        is_retrying = state["ActiveState"] == "activating" and state["NRestarts"] != "0"  # each attempt resets Result
        has_failed = is_retrying or state["Result"] != "success"
        yield Fault.EGRESS_UNIT_FAILED(unit=unit) if has_failed else Fault.AGENT_NOT_CONFINED()


def _is_unconfined(uid_text: str) -> bool:
    return uid_text.isdigit() and is_confined(int(uid_text)) is False
