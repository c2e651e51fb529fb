"""Leave the mesh and remove the installation, however it was made."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import suppress
from glob import glob
from typing import Final

from wesher.admin.installer import layout, selinux, services
from wesher.admin.installer.take_over import run_take_over
from wesher.common.host.files import read_text
from wesher.common.host.packages import run_package_manager
from wesher.common.host.programs import run_program
from wesher.common.output.messages import UserError
from wesher.common.service.systemd import has_systemd, systemctl

_REMOVE_PACKAGE: Final = {"deb": ("dpkg", "--remove"), "rpm": ("rpm", "--erase")}

_LEFTOVERS: Final = (
    "/etc/default/wesher*.last-good*",
    "/run/wesher*.settings*",
    "/run/wesher*.lock",
    "/run/wesher-block*.failed",
    "/run/wesher.guests.probes",
    "/run/wireguard/wesher-guests.sock",
)
"""The files that the services and commands create as they run, as patterns."""


def uninstall(release: str, *, purge: bool) -> None:
    """Remove wesher, and with `purge` also its state, keys, settings and users. Raises UserError."""
    purge_script = read_text(f"{release}/purge.sh")  # now, because the release is about to be deleted
    package = layout.get_package_format()
    if package:
        command = _REMOVE_PACKAGE[package]
        if purge and package == "deb":
            command = ("dpkg", "--purge")
        sys.stderr.write(run_package_manager(*command, "wesher"))
    else:
        with layout.lock():
            shut_down(release)
            go_wesher_files = run_take_over(release, "--list")
            layout.remove_files(kept=go_wesher_files)
        if has_systemd():
            systemctl("daemon-reload")

    if purge:
        done = run_program("sh", "-ec", purge_script)
        if done.returncode != 0:
            raise UserError(f"sh failed: {done.stderr.strip()}")
        sys.stderr.write(done.stderr)


def shut_down(release: str) -> None:
    """Do all that must happen while the program is still there, which includes restoring a Go wesher."""
    run_take_over(release, "--back")
    services.stop_everything()
    selinux.remove_drop_ins()

    for directory in ("/run/wesher", "/run/wesher-priv", "/run/wesher.gateway", "/run/wesher.upgrade"):
        shutil.rmtree(directory, ignore_errors=True)
    for pattern in _LEFTOVERS:
        for path in glob(pattern):
            if path != layout.LOCK_FILE:  # we are holding it
                os.unlink(path)
    with suppress(OSError):  # other tunnels may have their sockets here
        os.chmod("/run/wireguard", 0o755)  # noqa: S103 - as wireguard-go creates it
        os.rmdir("/run/wireguard")
