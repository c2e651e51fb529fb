"""Build a process's sandbox before it starts: a seccomp filter and a Landlock ruleset, each as a file descriptor.

--sandbox decides what happens if the kernel lacks one of these layers, or if a layer doesn't work:

    strict       the process doesn't start
    available    the process runs without that layer, and logs a warning
    off          neither layer is used, but the process still drops its privileges permanently
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final

from privhelper.sandbox import NoSandbox, Sandbox, describe_layer_failure
from wesher.common.config.options import SANDBOX_OFF, SANDBOX_STRICT
from wesher.common.host import users
from wesher.launcher.sandbox import landlock, seccomp
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.profiles import Profile

_MDWE: Final = "MDWE (Linux 6.3)"


@dataclass(frozen=True, slots=True)
class PreparedSandbox:
    """A sandbox that is ready to be entered. `ruleset` (Landlock) and `program` (seccomp) are file descriptors, or None
    without that layer. `remark` is a warning for the log."""

    ruleset: int | None
    program: int | None
    is_strict: bool
    remark: str | None

    def list_fds(self) -> list[int]:
        """Return the file descriptors in the order in which `to_sandbox` numbers them."""
        return [fd for fd in (self.ruleset, self.program) if fd is not None]

    def to_sandbox(self, first_fd: int) -> Sandbox:
        """Return the sandbox as the new process sees it, with its file descriptors renumbered from `first_fd`."""
        numbers = count(first_fd)
        return Sandbox(
            ruleset=None if self.ruleset is None else next(numbers),
            program=None if self.program is None else next(numbers),
            seccomp=seccomp.resolve_syscall_number("seccomp") or 0,
            is_strict=self.is_strict,
        )


def check_kernel_support(mode: str) -> None:
    """Raise NoSandbox if this kernel lacks a layer that `mode` requires."""
    if mode != SANDBOX_STRICT:
        return
    for layer, is_available in (("seccomp", seccomp.is_available()), ("landlock", landlock.get_abi_version() > 0)):
        if not is_available:
            raise NoSandbox(
                f"this kernel has no {layer}, or it is disabled here (by the lsm= boot option or a container's "
                "filter); pass --sandbox available to run without it"
            )


def list_missing_features() -> list[str]:
    """Return the parts of the sandbox that this kernel lacks."""
    missing = seccomp.list_missing_features() if seccomp.is_available() else ["seccomp"]
    if not users.is_mdwe_supported():
        missing.append(_MDWE)
    version = landlock.get_abi_version()
    return missing + (landlock.list_missing_features(version) if version else ["landlock"])


def prepare_sandbox(mode: str, profile: Profile, grants: Grants) -> PreparedSandbox:
    """Build a sandbox that allows only `grants` and the system calls of `profile`. Raises NoSandbox."""
    check_kernel_support(mode)
    if mode == SANDBOX_OFF:
        return PreparedSandbox(None, None, False, "sandbox off: neither seccomp nor landlock restricts this process")
    missing = list_missing_features()

    def raise_or_note_missing(layer: str, error: OSError) -> None:
        if mode == SANDBOX_STRICT:
            raise NoSandbox(describe_layer_failure(layer, str(error.strerror))) from None
        missing.append(f"{layer} ({error.strerror})")

    ruleset = program = None
    if landlock.get_abi_version() > 0:
        try:
            ruleset = landlock.make_ruleset(grants)
        except OSError as error:
            raise_or_note_missing("landlock", error)
    if seccomp.is_available():
        try:
            program = seccomp.make_filter(profile)
        except OSError as error:
            raise_or_note_missing("seccomp", error)
    remark = f"sandbox without {', '.join(missing)}" if missing else None
    return PreparedSandbox(ruleset, program, mode == SANDBOX_STRICT, remark)


def enter_sandbox(prepared: PreparedSandbox) -> Sequence[str]:
    """Enter the sandbox before exec'ing a program that can't do so itself. Return warnings. Raises NoSandbox."""
    sandbox = Sandbox(
        prepared.ruleset, prepared.program, seccomp.resolve_syscall_number("seccomp") or 0, is_strict=prepared.is_strict
    )
    return [remark for remark in (sandbox.restrict_files(), sandbox.restrict_calls()) if remark is not None]
