"""Make system calls under a seccomp profile. Each runs in its own process, because most of them end it.

The tests run this file by its source text: `python -c SOURCE PROFILE < calls`. PROFILE can be "none". The calls are
JSON: a list of [number, argument, ...] or ["int80", number]. The answer is a list with the result of each call: "done",
the name of an error, or the name of a signal. The process enters the sandbox as the real ones do. Only its children
take the last step.
"""

import ctypes
import errno
import json
import mmap
import os
import signal
import sys

from privhelper.sandbox import Sandbox, drop_privileges
from wesher.common.host.users import Credentials, set_resource_limits
from wesher.launcher.sandbox import prepare, profiles
from wesher.launcher.sandbox.landlock import Grants

NOBODY = Credentials(61003, 61003)
DONE = 255
SECONDS = 30  # then SIGALRM ends a waiting call, and a filter uses another signal

# push rbx, rbp; mov eax, edi; set the six argument registers to zero; int 0x80; pop rbp, rbx; ret
INT80 = bytes.fromhex("5355 89f8 31db 31c9 31d2 31f6 31ff 31ed cd80 5d5b c3")

libc = ctypes.CDLL(None, use_errno=True)
page = mmap.mmap(-1, mmap.PAGESIZE, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)  # not allowed later
page.write(INT80)
int80 = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int)(ctypes.addressof(ctypes.c_char.from_buffer(page)))


def outcome(call: list) -> str:
    """Make a call in a child process, and return the result."""
    if (pid := os.fork()) == 0:
        signal.alarm(SECONDS)
        if profile is not None:
            set_resource_limits(64)
            calls_of.restrict_calls()
        if call[0] == "int80":
            code = -int80(call[1])
            os._exit(DONE if code <= 0 else code)
        result = libc.syscall(*(ctypes.c_ulong(value % 2**64) for value in call))
        os._exit(DONE if result != -1 else ctypes.get_errno())

    _, status = os.waitpid(pid, 0)
    if os.WIFSIGNALED(status):
        return signal.Signals(os.WTERMSIG(status)).name
    code = os.WEXITSTATUS(status)
    return "done" if code == DONE else errno.errorcode[code]


profile = None if sys.argv[1] == "none" else getattr(profiles, f"{sys.argv[1]}_PROFILE")
calls = json.load(sys.stdin)
prepared = prepare.prepare_sandbox("available", profile or (), Grants())
if os.geteuid() == 0:
    NOBODY.assume()
drop_privileges()
Sandbox(ruleset=prepared.ruleset).restrict_files()
calls_of = Sandbox(program=prepared.program, seccomp=prepared.to_sandbox(0).seccomp)
print(json.dumps([outcome(call) for call in calls]))
