"""Find out whether the agent's egress table (launcher/sandbox/egress.py) has gone missing, without asking the agent."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

from wesher.faults import Diagnosis, Fault
from wesher.host.instance import Instance
from wesher.host.running_helper import ConfiguredSettings
from wesher.host.systemd import show_unit
from wesher.launcher.sandbox.egress import NO_TABLE_STATUS, is_confined
from wesher.messages import UserError


def find_lost_egress_table(interface: str) -> Iterator[Diagnosis]:
    """Only root and the agent's own user can tell."""
    settings = ConfiguredSettings(interface)
    uid = settings.recall("confined-uid") or _ask_systemd(settings.recall("service") or "")
    if uid.isdigit() and is_confined(int(uid)) is False:
        yield Fault.AGENT_NOT_CONFINED()


def _ask_systemd(helper_service: str) -> str:
    """Return the uid that wesher-egress.service is meant to confine, or ""."""
    name, _, instance = helper_service.partition("@")
    if name == "wesher-privhelper" and os.geteuid() == 0:
        with suppress(UserError):
            unit = show_unit(Instance(instance).get_unit("egress"), "LoadState", "ExecMainStatus")
            if unit["LoadState"] == "loaded" and unit["ExecMainStatus"] != str(NO_TABLE_STATUS):
                return show_unit(Instance(instance).get_unit(), "UID")["UID"]
    return ""
