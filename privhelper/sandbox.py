"""Enter the sandbox that the launcher has prepared for this process. There is no way back out.

    `drop_privileges`  drops capabilities, and rules out new ones, new executable memory (MDWE) and ptrace
    `restrict_files`   Landlock; call it while there is only one thread, because it doesn't affect existing others
    `restrict_calls`   seccomp, for all threads; only after this does the process read untrusted input

The libraries that build a ruleset and a filter are loaded only by the launcher. Here, both are file descriptors.
"""

import ctypes
import os
import struct
import time
import traceback
from collections.abc import Collection
from typing import Final, NamedTuple

import prctl

NET_ADMIN: Final = 12  # CAP_NET_ADMIN

LIBC: Final = ctypes.CDLL(None, use_errno=True)
"""The C library, for what python-prctl lacks: ambient capabilities, MDWE, Landlock and seccomp filters."""

_PR_CAP_AMBIENT: Final = 47
_PR_CAP_AMBIENT_CLEAR_ALL: Final = 4
_PR_SET_MDWE: Final = 65
_PR_MDWE_REFUSE_EXEC_GAIN: Final = 1
_SYS_LANDLOCK_RESTRICT_SELF: Final = 446  # the same on all architectures
_SECCOMP_SET_MODE_FILTER: Final = 1
_SECCOMP_FILTER_FLAG_TSYNC: Final = 1
_SOCK_FPROG: Final = struct.Struct("@HP")  # the number of instructions, and a pointer to them
_INSTRUCTION_BYTES: Final = 8


class NoSandbox(Exception):
    """A process can't enter its sandbox. The message gives the reason in one line."""


class Sandbox(NamedTuple):
    """A prepared sandbox.

    If the kernel refuses a layer, the methods raise NoSandbox in strict mode, and otherwise return a warning to log.
    """

    ruleset: int | None = None  # the file descriptor of a Landlock ruleset, or None to do without
    program: int | None = None  # the file descriptor of a seccomp filter, or None to do without
    seccomp: int = 0  # the number of seccomp(2) on this architecture
    is_strict: bool = True

    def restrict_files(self) -> str | None:
        """From now on, allow only the ruleset's files and TCP connections."""
        if self.ruleset is None:
            return None
        result = LIBC.syscall(_SYS_LANDLOCK_RESTRICT_SELF, self.ruleset, 0)
        error = ctypes.get_errno()
        os.close(self.ruleset)
        return None if result == 0 else self._raise_or_make_warning("landlock", error)

    def restrict_calls(self) -> str | None:
        """From now on, allow only the filter's system calls."""
        if self.program is None:
            return None
        size = os.fstat(self.program).st_size
        instructions = ctypes.create_string_buffer(os.pread(self.program, size, 0), size)
        program = _SOCK_FPROG.pack(size // _INSTRUCTION_BYTES, ctypes.addressof(instructions))

        result = LIBC.syscall(self.seccomp, _SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_TSYNC, program)
        error = ctypes.get_errno()
        os.close(self.program)
        return None if result == 0 else self._raise_or_make_warning("seccomp", error)

    def _raise_or_make_warning(self, layer: str, error: int) -> str:
        if self.is_strict:
            raise NoSandbox(describe_layer_failure(layer, os.strerror(error)))
        return f"sandbox without {layer} ({os.strerror(error)})"


def describe_layer_failure(layer: str, reason: str) -> str:
    """Return the error message for a `layer` that the kernel has but refuses to set up."""
    return f"{layer} cannot be set up: {reason}; pass --sandbox available to run without it"


def drop_privileges(keep: Collection[int] = ()) -> None:
    """Drop all capabilities except `keep`, which become neither inheritable nor ambient.

    This also rules out gaining privileges, mapping new executable memory, and other processes reading ours. Raises
    OSError, for example if we don't hold one of `keep`.
    """
    # The sandbox would keep these from being loaded on first use: the time zone, and the code that prints a traceback.
    time.localtime()
    traceback.format_exception(ValueError())

    check_libc_result(LIBC.prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
    set_capabilities(keep)
    prctl.set_no_new_privs(True)
    prctl.set_dumpable(False)
    LIBC.prctl(_PR_SET_MDWE, _PR_MDWE_REFUSE_EXEC_GAIN, 0, 0, 0)  # since Linux 6.3; the launcher reports its absence


def set_capabilities(held: Collection[int], inheritable: Collection[int] = ()) -> None:
    """Make `held` the permitted and effective sets, and `inheritable` the inheritable set. If they are already right,
    capset(2) isn't called, because a service manager may forbid it."""
    wanted = {prctl.CAP_EFFECTIVE: held, prctl.CAP_PERMITTED: held, prctl.CAP_INHERITABLE: inheritable}
    current = prctl.get_caps((prctl.ALL_CAPS, prctl.ALL_FLAGS))

    changes = []
    for capability_set, capabilities in wanted.items():
        for capability in prctl.ALL_CAPS:
            is_wanted = capability in capabilities
            if current[capability_set][capability] != is_wanted:
                changes.append((capability, capability_set, is_wanted))
    if changes:
        prctl.set_caps(*changes)


def check_libc_result(result: int) -> None:
    """Check the `result` of a function of LIBC, and raise OSError with the current errno unless it is 0."""
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
