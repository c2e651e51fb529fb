"""The sandbox of a process, made before the process starts: a seccomp filter and a landlock ruleset, as descriptors.

`--sandbox` decides what happens if the kernel lacks one of these layers, or if a layer does not work:

    strict       the process does not start
    available    the process runs without the layer, and the log names it
    off          both layers are never used; the process still gives up its privileges for good
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from privhelper.sandbox import NoSandbox, Sandbox, describe_layer_failure
from wesher.host import users
from wesher.launcher.sandbox import landlock, seccomp
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.profiles import Profile
from wesher.options import SANDBOX_OFF, SANDBOX_STRICT

_MDWE: Final = "MDWE (Linux 6.3)"


@dataclass(frozen=True, slots=True)
class PreparedSandbox:
    """A sandbox that is ready to be entered. `ruleset` and `program` are descriptors, or None without that layer.
    `remark` is a warning for the log, or None."""

    ruleset: int | None
    program: int | None
    is_strict: bool
    remark: str | None

    def list_fds(self) -> list[int]:
        """Return the descriptors, without None, in the order in which `to_sandbox` numbers them."""
        return [fd for fd in (self.ruleset, self.program) if fd is not None]

    def to_sandbox(self, first_fd: int) -> Sandbox:
        """Return the sandbox as the new process gets it. There, the descriptors have the numbers from `first_fd` on."""
        return Sandbox(
            ruleset=None if self.ruleset is None else first_fd,
            program=None if self.program is None else first_fd + (self.ruleset is not None),
            seccomp=seccomp.resolve_syscall_number("seccomp") or 0,
            is_strict=self.is_strict,
        )


def check_kernel_support(mode: str) -> None:
    """Raise NoSandbox if this kernel has less than `mode` requires. Change nothing."""
    if mode != SANDBOX_STRICT:
        return
    for layer, is_there in (("seccomp", seccomp.is_available()), ("landlock", landlock.get_abi_version() > 0)):
        if not is_there:
            raise NoSandbox(
                f"this kernel has no {layer}, or it is switched off here (boot option lsm=, a container's own filter); "
                "pass --sandbox available to run without it"
            )


def list_missing_features() -> list[str]:
    """Return the parts of the sandbox that this kernel does not have. Change nothing."""
    version = landlock.get_abi_version()
    found = seccomp.list_missing_features() if seccomp.is_available() else ["seccomp"]
    found += [] if users.is_mdwe_supported() else [_MDWE]
    return found + (landlock.list_missing_features(version) if version else ["landlock"])


def prepare_sandbox(mode: str, profile: Profile, grants: Grants) -> PreparedSandbox:
    """Make a sandbox that allows only `grants` and the system calls of `profile`. Raises NoSandbox."""
    check_kernel_support(mode)
    if mode == SANDBOX_OFF:
        return PreparedSandbox(None, None, False, "sandbox off: neither seccomp nor landlock restricts this process")
    missing = list_missing_features()

    def make(layer: str, is_there: bool, how: Callable[[], int]) -> int | None:
        try:
            return how() if is_there else None
        except OSError as error:
            if mode == SANDBOX_STRICT:
                raise NoSandbox(describe_layer_failure(layer, str(error.strerror))) from None
            missing.append(f"{layer} ({error.strerror})")
            return None

    files = make("landlock", landlock.get_abi_version() > 0, lambda: landlock.make_ruleset(grants))
    calls = make("seccomp", seccomp.is_available(), lambda: seccomp.make_filter(profile))
    remark = f"sandbox without {', '.join(missing)}" if missing else None
    return PreparedSandbox(files, calls, mode == SANDBOX_STRICT, remark)


def enter_sandbox(prepared: PreparedSandbox) -> Sequence[str]:
    """Enter the sandbox, before the exec of a program that cannot do so itself. Return warnings. Raises NoSandbox."""
    sandbox = Sandbox(
        prepared.ruleset, prepared.program, seccomp.resolve_syscall_number("seccomp") or 0, is_strict=prepared.is_strict
    )
    return [remark for remark in (sandbox.restrict_files(), sandbox.restrict_calls()) if remark is not None]


def make_memfd(name: str, content: bytes) -> int:
    """Return a descriptor of a file in memory with `content`."""
    fd = os.memfd_create(name, os.MFD_CLOEXEC)
    os.write(fd, content)
    os.lseek(fd, 0, os.SEEK_SET)
    return fd
