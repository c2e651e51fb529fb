"""wesher-egress.service, which loads the agent's egress table and has systemd keep the socket that owns it.

The egress table (sandbox/egress.py) limits where the agent can connect. A table that a netlink socket owns is safe from
other programs. Where a table can't have an owner, the unit keeps running instead, and loads it again whenever it has
been removed.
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
from wesher.common.host.nftables import delete_if_present, has_table
from wesher.common.host.users import resolve_agent_user
from wesher.common.service.systemd import Service, read_command, read_service
from wesher.launcher.sandbox.egress import Egress, delete_table, load_owned_table, load_table, name_table, open_owner
from wesher.launcher.sockets import take_listen_fds, wait_for_barrier

_PAUSE_S: Final = 0.05  # between two checks for the table, however often the firewall changes


def confine_agent(unit: str) -> bool:
    """Load the egress table for the agent of `unit`, or remove the last one if it should have none. Return whether
    there is one now.

    The table's *owner* is a netlink socket that systemd keeps open. Other programs can't change or remove an owned
    table. If the kernel or nft is too old for owners, the table is loaded without one. This function then never
    returns: it watches the table, and reloads it whenever it is removed.

    Raises NoUnit or UserError if the unit's settings can't be read, which leaves the last table in place.
    """
    manager = ServiceManager(os.environ)
    owner = _take_stored_owner()
    egress = _read_wanted_egress(unit)
    table = name_table(unit)  # not named after the interface, which may have changed

    if egress is None:
        delete_if_present(table, owner)
        _report(manager, "there is no table")
        return False

    if owner is None:
        owner = _open_and_store_owner(manager)
    if owner is None:  # no netfilter socket can be opened, and a warning has said so
        _report(manager, "there is no table")
        return False

    if load_owned_table(egress, owner, table):
        _report(manager, "the table is loaded")
        return True
    if load_table(egress):  # without an owner
        _report(manager, "watching the table")
        _keep_loaded(egress)  # never returns

    _report(manager, "there is no table")
    return False


def _take_stored_owner() -> socket.socket | None:
    """Return the socket that owns the last run's table, if systemd has kept one."""
    stored = take_listen_fds(os.environ, os.getpid())
    if not stored:
        return None
    _, fd = stored[0]
    return socket.socket(fileno=fd)


def _open_and_store_owner(manager: ServiceManager) -> socket.socket | None:
    """Return a new socket to own the table, which systemd keeps open from now on, or None after a warning."""
    owner = open_owner()
    if owner is not None:
        manager.send("FDSTORE=1\nFDPOLL=0", [owner.fileno()])
    return owner


def _report(manager: ServiceManager, status: str) -> None:
    manager.ready(status)
    wait_for_barrier(manager)  # systemd can't tell whose message it is once the sender has exited


def _keep_loaded(egress: Egress) -> NoReturn:
    """Load the table again whenever it has been removed, until SIGTERM arrives. Then delete it."""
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


def _read_wanted_egress(unit: str) -> Egress | None:
    """Return where the agent of `unit` must be able to connect, or None if we shouldn't load a table for it.

    It is None in three cases: --sandbox is off; there is no separate helper, so wesher loads the table itself; or the
    settings are invalid, which the agent reports.
    """
    service = read_service(unit)
    options = service.options
    interface = options.parse_if_valid("interface")
    wireguard_port = options.parse_if_valid("wireguard-port")

    sandbox = _read_agent_sandbox(service)
    if service.helper is None or sandbox == SANDBOX_OFF:
        return None
    if not interface or not wireguard_port:
        return None

    agent = resolve_agent_user(service.settings["User"] or options.get_text("user"))
    return Egress(agent.uid, interface, wireguard_port, options.list_destinations())


def _read_agent_sandbox(service: Service) -> str:
    """Return the agent's own --sandbox. `service.options` won't do, because it includes the helper's options."""
    arguments, variables = read_command(service.settings)
    agent_alone = Service(arguments, variables, service.settings, helper=None)
    return agent_alone.options.get_text("sandbox")
