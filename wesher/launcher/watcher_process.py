"""Turn `wesher gateway --watch` into the watcher (gateway/watcher.py), in a sandbox that keeps it from every key."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final, NoReturn

from wesher.common.host.files import umask
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.output.messages import UserError
from wesher.common.service.running_helper import SETTINGS_DIRECTORY
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.services import (
    LINKER_FILES,
    PROGRAM_DIRECTORIES,
    WATCHER_PROFILE,
    choose_mode,
    exec_confined,
    limit_privileges,
)

_SYSCTLS: Final = "/proc/sys/net"

_NFT_FILES: Final = (
    *("/etc/nsswitch.conf", "/etc/protocols", "/etc/services", "/etc/connlabel.conf", "/etc/localtime"),
    *("/etc/iproute2", "/usr/share/iproute2", "/usr/share/zoneinfo"),
)
"""Where nft looks up the names of numbers, and the time zone."""


def exec_watcher(sandbox: str | None) -> NoReturn:
    """Replace this process with the watcher. `sandbox` is that setting, if given. Raises UserError or OSError."""
    helpers_directory = os.path.dirname(SETTINGS_DIRECTORY)  # that of every mesh
    for directory in (GATEWAY_DIR, helpers_directory):
        with suppress(OSError), umask(0o022):  # Landlock can only grant what exists, and a helper may start later
            os.mkdir(directory)

    # A rule belongs to an inode, and the kernel makes new ones for the sysctls unless they are in use.
    sysctls = os.open(_SYSCTLS, os.O_PATH)
    grants = Grants(
        read=(*LINKER_FILES, *_NFT_FILES),
        browse=("/proc", helpers_directory),
        execute=PROGRAM_DIRECTORIES,
        write=(GATEWAY_DIR, _SYSCTLS),
    )
    limit_privileges()
    mode = choose_mode(sandbox)
    fds = {"sysctls": sysctls}
    try:
        exec_confined("wesher.gateway.watcher", WATCHER_PROFILE, grants, mode=mode, fds=fds, options={}, variables={})
    except UserError as error:
        raise UserError(f"the gateway cannot be watched: {error}") from None
