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
    """Yield a fault if the egress table should confine the agent, but doesn't. Only root and the agent's own user can
    tell."""
    settings = ConfiguredSettings(interface)
    service = settings.recall("service") or ""
    service_name, _, instance_name = service.partition("@")
    confined_uid = settings.recall("confined-uid")

    if confined_uid:
        if _is_unconfined(confined_uid):
            yield Fault.AGENT_NOT_CONFINED()
    elif service_name == "wesher-privhelper" and os.geteuid() == 0:
        with suppress(UserError):
            yield from _check_service(Instance(instance_name))


def _check_service(instance: Instance) -> Iterator[Diagnosis]:
    """Yield a fault if the instance's egress unit is meant to confine the agent's user, but that user is unconfined."""
    unit = instance.get_unit("egress")
    state = show_unit(unit, "LoadState", "ActiveState", "NRestarts", "ExecMainStatus", "Result")
    # The unit confines the user by loading an nftables table. If no confinement is wanted, the unit exits with
    # NO_TABLE_STATUS instead.
    is_confinement_expected = state["LoadState"] == "loaded" and state["ExecMainStatus"] != str(NO_TABLE_STATUS)
    if not is_confinement_expected:
        return
    agent_uid = show_unit(instance.get_unit(), "UID")["UID"]
    if not _is_unconfined(agent_uid):
        return

    # A unit that systemd is restarting has failed too, although each new attempt resets Result to "success".
    is_retrying = state["ActiveState"] == "activating" and state["NRestarts"] != "0"
    if is_retrying or state["Result"] != "success":
        yield Fault.EGRESS_UNIT_FAILED(unit=unit)
    else:
        yield Fault.AGENT_NOT_CONFINED()


def _is_unconfined(uid_text: str) -> bool:
    return uid_text.isdigit() and is_confined(int(uid_text)) is False
