"""A signal that arrives while a process starts is not lost, and does not end the process."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from wesher.launcher.spawn import HANDLED_SIGNALS
from wesher.warden.server import SIGNALS

AFTER_EXEC = """
import signal
from wesher.launcher.spawn import HANDLED_SIGNALS
came = []
for number in HANDLED_SIGNALS:
    signal.signal(number, lambda number, frame: came.append(number))
assert came == []
signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED_SIGNALS)
print(sorted(came))
"""

BEFORE_EXEC = """
import os, sys
from wesher.launcher.spawn import block_signals
block_signals()
for number in map(int, sys.argv[2].split(",")):
    os.kill(os.getpid(), number)
os.execv(sys.executable, [sys.executable, "-c", sys.argv[1]])
"""


@pytest.mark.parametrize("numbers", [[], [signal.SIGTERM], [signal.SIGINT], [signal.SIGHUP], list(HANDLED_SIGNALS)])
def test_a_signal_that_arrives_before_an_exec_is_delivered_after_it(numbers: list[int]) -> None:
    """The first program blocks the signal. The second one unblocks it when its handlers are ready."""
    text = ",".join(str(int(number)) for number in numbers) or "0"  # signal 0 only tests whether the process exists
    command = [sys.executable, "-c", BEFORE_EXEC, AFTER_EXEC, text]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert ("", f"{sorted(map(int, numbers))}\n", 0) == (done.stderr, done.stdout, done.returncode)


def test_each_signal_of_the_helper_is_blocked_at_its_start() -> None:
    """Otherwise the signal of a restart could end the process before it has handlers."""
    assert set(SIGNALS) == set(HANDLED_SIGNALS)


def test_ctrl_c_ends_a_process_without_cleanup_at_once() -> None:
    """There is no traceback, and no `finally` block runs."""
    script = """
import os, signal
from wesher.launcher.spawn import restore_default_sigint
restore_default_sigint()
try:
    os.kill(os.getpid(), signal.SIGINT)
finally:
    print("still here", flush=True)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30, check=False)
    assert ("", "", -signal.SIGINT) == (done.stderr, done.stdout, done.returncode)
