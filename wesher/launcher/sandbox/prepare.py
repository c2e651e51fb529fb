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
    """Check that this kernel has seccomp and Landlock, and that the seccomp filters suit the C library. Raises
    NoSandbox if not, and `mode` is strict."""
    if mode != SANDBOX_STRICT:
        return
    if not seccomp.has_glibc():
        raise NoSandbox(
            "the sandbox needs glibc, and this Python uses another C library, such as Alpine's musl; install wesher "
            "from its .run file, which brings its own"
        )

    layers = {"seccomp": seccomp.is_available(), "landlock": landlock.get_abi_version() > 0}
    for layer, is_available in layers.items():
        if not is_available:
            raise NoSandbox(
                f"this kernel has no {layer}, or it is disabled here (by the lsm= boot option or a container's "
                "filter); pass --sandbox available to run without it"
            )


def list_missing_features() -> list[str]:
    """Return the parts of the sandbox that this kernel or C library lacks."""
    if not seccomp.is_available():
        missing = ["seccomp"]
    elif not seccomp.has_glibc():
        missing = ["seccomp (glibc)"]
    else:
        missing = seccomp.list_missing_features()

    if not users.is_mdwe_supported():
        missing.append(_MDWE)
    version = landlock.get_abi_version()
    missing += landlock.list_missing_features(version) if version else ["landlock"]
    return missing


def prepare_sandbox(mode: str, profile: Profile, grants: Grants) -> PreparedSandbox:
    """Build a sandbox that allows only `grants` and the system calls of `profile`.

    If seccomp or Landlock is unavailable or fails, strict mode raises NoSandbox. Otherwise the sandbox goes without
    that layer, and its `remark` warns of this.
    """
    check_kernel_support(mode)
    if mode == SANDBOX_OFF:
        warning = "sandbox off: neither seccomp nor landlock restricts this process"
        return PreparedSandbox(ruleset=None, program=None, is_strict=False, remark=warning)

    missing = list_missing_features()
    ruleset = program = None
    if landlock.get_abi_version() > 0:
        try:
            ruleset = landlock.make_ruleset(grants)
        except OSError as error:
            _raise_if_strict(mode, "landlock", error)
            missing.append(f"landlock ({error.strerror})")
    if seccomp.is_available() and seccomp.has_glibc():
        try:
            program = seccomp.make_filter(profile)
        except OSError as error:
            _raise_if_strict(mode, "seccomp", error)
            missing.append(f"seccomp ({error.strerror})")

    remark = f"sandbox without {', '.join(missing)}" if missing else None
    return PreparedSandbox(ruleset=ruleset, program=program, is_strict=mode == SANDBOX_STRICT, remark=remark)


def _raise_if_strict(mode: str, layer: str, error: OSError) -> None:
    if mode == SANDBOX_STRICT:
        raise NoSandbox(describe_layer_failure(layer, str(error.strerror))) from None


def enter_sandbox(prepared: PreparedSandbox) -> Sequence[str]:
    """Enter the sandbox before exec'ing a program that can't do so itself. Return warnings. Raises NoSandbox."""
    sandbox = Sandbox(
        ruleset=prepared.ruleset,
        program=prepared.program,
        seccomp=seccomp.resolve_syscall_number("seccomp") or 0,
        is_strict=prepared.is_strict,
    )
    files_remark = sandbox.restrict_files()
    calls_remark = sandbox.restrict_calls()
    return [remark for remark in (files_remark, calls_remark) if remark is not None]
