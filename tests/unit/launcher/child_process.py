"""Run Python code in a child process, because it may enter a sandbox, or be killed for a system call."""

import os
import signal
import subprocess
import sys
import textwrap

PRELUDE = """
import ctypes, errno, os, socket, sys
from privhelper.sandbox import NoSandbox, Sandbox, drop_privileges
from wesher.launcher.sandbox import landlock, prepare as sandbox, seccomp
from wesher.launcher.sandbox import profiles
from wesher.common.host.users import set_no_new_privs, set_resource_limits
from wesher.launcher.sandbox.landlock import Grants
libc = ctypes.CDLL(None, use_errno=True)
def restrict(grants):
    "Allow only the files of `grants` from now on."
    set_no_new_privs()  # without it, landlock is only for root
    Sandbox(ruleset=landlock.make_ruleset(grants)).restrict_files()
def load(profile):
    "Allow only the system calls of `profile` from now on."
    Sandbox(program=seccomp.make_filter(profile), seccomp=seccomp.resolve_syscall_number("seccomp")).restrict_calls()
def enter(mode, profile=profiles.HELPER_PROFILE):
    "Enter the whole sandbox. Return the texts for the log."
    prepared = sandbox.prepare_sandbox(mode, profile, Grants())
    drop_privileges()
    if mode != "off":
        set_resource_limits(64)
    return [prepared.remark, *sandbox.enter_sandbox(prepared)]
def call(number, *arguments):
    "Return the result of a system call: a number, or the name of an error."
    result = libc.syscall(ctypes.c_long(number), *arguments)
    return errno.errorcode[ctypes.get_errno()] if result == -1 else result
"""
"""The modules and functions that the code of a test can use."""


def run_in_child(code: str, *arguments: str) -> str:
    """Run `code`. Return its standard output, and the name of the signal that ended it, if there was one."""
    argv = [sys.executable, "-c", PRELUDE + textwrap.dedent(code), *arguments]
    done = subprocess.run(argv, capture_output=True, text=True, check=False, cwd=os.getcwd(), timeout=60)
    assert done.returncode <= 0, done.stderr
    return done.stdout.strip() + (f" {signal.Signals(-done.returncode).name}" if done.returncode else "")
