"""A process that the kernel kills when either end of a pipe closes. It cannot prevent this."""

import os
import signal
import subprocess

import pytest

from tests.lab.until import until
from wesher.launcher import spawn


@pytest.mark.parametrize("index", [0, 1], ids=["reader", "writer"])
def test_a_process_is_killed_when_the_last_copy_of_either_end_closes(index: int) -> None:
    """It is not killed earlier, and does not survive by ignoring signals."""
    ends = os.pipe()
    with subprocess.Popen(["sh", "-c", "trap '' TERM INT HUP IO; exec sleep 60"]) as process:
        spawn.kill_when_pipe_closes(*ends, process.pid)
        copy = os.dup(ends[index])
        os.close(ends[index])
        assert process.poll() is None
        os.close(copy)
        until(lambda: process.poll() == -signal.SIGKILL, 10, "it is killed")
    os.close(ends[1 - index])


def test_a_pipe_without_an_owner_kills_no_process() -> None:
    """If the helper is a separate service, an agent in a terminal has such a pipe."""
    reader, writer = os.pipe()
    with subprocess.Popen(["sleep", "1000"]) as process:
        os.close(writer)
        assert process.poll() is None
        process.kill()
    os.close(reader)
