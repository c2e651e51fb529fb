"""Turn `wesher service record` into the recorder, in a sandbox that keeps it from every key."""

from __future__ import annotations

import os
import socket
from typing import Final, NoReturn

from privhelper.netlink import connect
from wesher.admin.connections import files
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.config.settings import Settings
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.launcher.sandbox import services
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import enter_sandbox, prepare_sandbox
from wesher.launcher.sockets import store_socket, take_listen_fds
from wesher.launcher.spawn import spawn
from wesher.launcher.wireguard.link import UAPI_DIRECTORY
from wesher.recorder.access import find_sources, has_guests
from wesher.recorder.guests import LISTER_SCRIPT
from wesher.warden.service_manager import ServiceManager

_FD_NAME: Final = "counters"


def exec_recorder(unit: str) -> NoReturn:
    """Become the recorder for the agent's `unit`, with the settings in the environment. Raises UserError."""
    instance = Instance.of_unit(unit)
    settings = Settings(os.environ)
    passed = {option.env_var for name, option in OPTIONS_BY_NAME.items() if not name.startswith("cluster-key")}
    variables = {name: text for name, text in os.environ.items() if name in (*passed, *ServiceManager.VARIABLES)}

    try:
        mode = services.choose_mode(settings.parse("sandbox") if settings.get_explicit("sandbox") else None)
        services.limit_privileges()
        fds = {"counters": _take_owning_socket()}

        sources = find_sources(settings)
        if has_guests(settings):
            fds["lister"] = _start_lister(mode)

        grants = Grants(
            read=("/proc", *sources),
            browse=list(filter(os.path.isdir, sources)),
            write=(files.locate_record(instance),),
        )
        options = {"unit": unit, "sources": sources}
        services.exec_confined(
            "wesher.recorder",
            services.RECORDER_PROFILE,
            grants,
            mode=mode,
            fds=fds,
            options=options,
            variables=variables,
        )
    except (OSError, UserError, ValueError) as error:
        raise UserError(f"cannot start recording connections: {error}") from None


def _take_owning_socket() -> int:
    """Return the netlink socket that owns the table of counts: the one that systemd has kept, or else a new one."""
    stored = dict(take_listen_fds(os.environ, os.getpid()))
    if _FD_NAME in stored:
        return stored[_FD_NAME]
    owner = connect(NETLINK_NETFILTER)
    store_socket(ServiceManager(os.environ), owner, _FD_NAME)  # without that, each restart leaves a gap
    return owner.detach()


def _start_lister(mode: str) -> int:
    """Start the shell that lists the guests' tunnels (guests.py), and return the connection to it."""
    grants = Grants(read=services.LINKER_FILES, execute=services.PROGRAM_DIRECTORIES, sockets=(UAPI_DIRECTORY,))

    def confine() -> None:
        for warning in enter_sandbox(prepare_sandbox(mode, services.GUESTS_LISTER_PROFILE, grants)):
            messages.warn(warning)

    ours, theirs = socket.socketpair()
    with theirs:
        spawn(["/bin/sh", "-c", LISTER_SCRIPT], BASE_ENVIRONMENT, [theirs.fileno(), theirs.fileno(), 2], confine)
    return ours.detach()
