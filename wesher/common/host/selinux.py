"""Running under SELinux. installer/selinux.py has what an installation needs."""

from __future__ import annotations

import os
from contextlib import suppress


def is_active() -> bool:
    """Return whether SELinux is enabled. Permissive mode counts too, because one command makes it enforcing."""
    return os.path.exists("/sys/fs/selinux/enforce")


def skip_denied_transitions() -> None:
    """Under no_new_privs, have the programs that this thread starts stay in its domain, as setexeccon(3) would.

    The policy gives nft a domain of its own, which a unit with NoNewPrivileges= may not enter. The kernel then runs it
    in ours anyway, but logs a denial each time, which looks like an attack to whoever reads the audit log.
    """
    if not is_active():
        return
    with suppress(OSError), open("/proc/thread-self/status", "rb") as status:
        if b"NoNewPrivs:\t1\n" in status:
            with (
                open("/proc/thread-self/attr/current", "rb") as current_context,
                open("/proc/thread-self/attr/exec", "wb") as exec_context,
            ):
                exec_context.write(current_context.read())
