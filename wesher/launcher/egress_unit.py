"""wesher-egress.service, which loads the agent's egress table and has systemd keep the socket that owns it.

Where a table can't have an owner, the unit keeps running instead, and loads it again whenever it has been removed.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time
from typing import Final, NoReturn

from privhelper.netlink import connect
from privhelper.service_manager import ServiceManager
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.common.host.users import resolve_agent_user
from wesher.common.service.systemd import Service, read_command, read_service
from wesher.launcher.nftables import delete_if_present, has_table
from wesher.launcher.sandbox.egress import Egress, delete_table, load_owned_table, load_table, name_table, open_owner
from wesher.launcher.sockets import take_listen_fds, wait_for_barrier

_PAUSE_S: Final = 0.05  # between two tests, however many changes there are


def confine_agent(unit: str) -> bool:
    """Load the table for the agent of `unit`, or remove the last one. Return whether there is one now. Raises
    NoUnit or UserError if the unit's settings can't be read, which leaves the last table in place."""
    manager, stored = ServiceManager(os.environ), take_listen_fds(os.environ, os.getpid())
    owner = socket.socket(fileno=stored[0][1]) if stored else None
    egress, table = _read_needs(unit), name_table(unit)  # not named after the interface, which may have changed
    if egress is None:
        delete_if_present(table, owner)
    elif (owner := owner or open_owner()) is not None:
        if not stored:
            manager.send("FDSTORE=1\nFDPOLL=0", [owner.fileno()])
        if load_owned_table(egress, owner, table):
            _report(manager, "the table is loaded")
            return True
        if load_table(egress):
            _report(manager, "watching the table")
            _keep_loaded(egress)
    _report(manager, "there is no table")
    return False


def _report(manager: ServiceManager, status: str) -> None:
    manager.ready(status)
    wait_for_barrier(manager)  # systemd can't tell whose message it is once the sender has exited


def _keep_loaded(egress: Egress) -> NoReturn:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        while True:
            with connect(NETLINK_NETFILTER, NFTABLES_GROUP) as changes:
                if not has_table(name_table(egress.interface)):
                    load_table(egress)
                select.select([changes], [], [])
            time.sleep(_PAUSE_S)
    finally:
        delete_table(egress.interface)  # systemd stops the agent first


def _read_needs(unit: str) -> Egress | None:
    """Return None if the agent gets no table from here. That includes a single command, which loads its own, and
    invalid settings, which the agent reports."""
    service = read_service(unit)
    options = service.options
    interface, wireguard_port = options.parse_if_valid("interface"), options.parse_if_valid("wireguard-port")
    sandbox = Service(*read_command(service.settings), service.settings, None).options.get_text("sandbox")  # its own
    if service.helper is None or not (interface and wireguard_port) or sandbox == SANDBOX_OFF:
        return None
    agent = resolve_agent_user(service.settings["User"] or options.get_text("user"))
    return Egress(agent.uid, interface, wireguard_port, options.list_destinations())
