"""A process that the kernel kills when the last writing end of a pipe closes. It cannot prevent this."""

import os
import signal
import subprocess

from tests.lab.until import until
from wesher.launcher import spawn


def test_a_process_is_killed_when_the_last_writing_end_closes() -> None:
    """It is not killed earlier, and does not survive by ignoring signals."""
    reader, writer = os.pipe()
    with subprocess.Popen(["sh", "-c", "trap '' TERM INT HUP IO; while :; do sleep 1000; done"]) as process:
        spawn.kill_when_pipe_closes(reader, process.pid)
        second_writer = os.dup(writer)
        os.close(writer)
        assert process.poll() is None
        os.close(second_writer)
        until(lambda: process.poll() == -signal.SIGKILL, 10, "it is killed")
    os.close(reader)


def test_a_pipe_without_an_owner_kills_no_process() -> None:
    """If the helper is a separate service, an agent in a terminal has such a pipe."""
    reader, writer = os.pipe()
    with subprocess.Popen(["sleep", "1000"]) as process:
        os.close(writer)
        assert process.poll() is None
        process.kill()
    os.close(reader)
