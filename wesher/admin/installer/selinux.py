"""SELinux support: install the helper's drop-in, and restore the file labels that the policy expects."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Final

from wesher.common.host.files import prepare_file, read_text
from wesher.common.host.programs import run_program
from wesher.common.host.selinux import is_active
from wesher.common.output.messages import warn

_DROP_INS: Final = (
    "/usr/lib/systemd/system/wesher-privhelper.service.d/selinux.conf",
    "/usr/lib/systemd/system/wesher-privhelper@.service.d/selinux.conf",
)


def add_drop_ins(release: str) -> None:
    """Let the helpers open the hosts file themselves, if this host uses SELinux. Raises OSError."""
    # The next boot may have SELinux even if this one doesn't, or if this is an image being built.
    is_configured = re.search(r"(?mi)^\s*SELINUX=\s*(enforcing|permissive)", read_text("/etc/selinux/config"))
    if is_active() or is_configured:
        text = read_text(f"{release}/system/usr/share/doc/wesher/examples/selinux.conf")
        for path in _DROP_INS:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with prepare_file(path, text) as write:
                write()


def remove_drop_ins() -> None:
    for path in _DROP_INS:
        with suppress(OSError):
            os.unlink(path)
            os.rmdir(os.path.dirname(path))


def restore_labels(*paths: str) -> None:
    """Label these trees, if they exist. A new file inherits its directory's label, and with that of /opt, systemd
    would refuse to run wesher or run it in its own domain."""
    if not is_active():
        return
    try:
        done = run_program("restorecon", "-Ri", *paths)
        reason = done.stderr.strip() if done.returncode != 0 else None
    except OSError as error:
        reason = error.strerror
    if reason is not None:
        warn(f"restorecon failed ({reason}), so SELinux may stop wesher; run: sudo restorecon -R {' '.join(paths)}")
