"""The process that writes the log. The agent's text cannot control the operator's terminal, and a full disk does not
end the log."""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
import termios
from pathlib import Path

import pytest

from tests.lab.namespaces import Namespaces
from tests.lab.until import until
from wesher.launcher.log_process import COMMAND


def test_control_characters_are_written_as_visible_text() -> None:
    """These are escape sequences, carriage returns, and bytes above 127, which old terminals also obey."""
    done = subprocess.run(
        COMMAND, input=b"a line\n\tand \x1b]0;one\x07 \xff\r\n", capture_output=True, check=True, timeout=30
    )
    assert done.stdout == b"a line\n\tand ^[]0;one^G M-^?^M\n"


def test_each_line_is_written_at_once() -> None:
    """It does not wait for a full buffer."""
    with subprocess.Popen(COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(b"one\n")
        assert process.stdout.read(4) == b"one\n"


@pytest.mark.root
def test_the_log_continues_when_the_disk_has_room_again() -> None:
    """The lines in between are lost, but they have blocked no process."""
    namespaces = Namespaces("mount -t tmpfs -o size=8k tmpfs /mnt")
    log = Path(f"{namespaces.root}/mnt/log")
    filler = Path(f"{namespaces.root}/mnt/filler")
    try:
        filler.write_bytes(bytes(4096))
        command = namespaces.enter("sh", "-c", f"exec >>/mnt/log; {COMMAND[2]}")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0) as process:
            assert process.stdin is not None
            os.set_blocking(process.stdin.fileno(), False)
            process.stdin.write(b"x" * 4095 + b"\n")
            until(lambda: log.exists() and log.stat().st_size == 4096, 10, "the disk is full")
            process.stdin.write(b"lost\n")
            until(
                lambda: process.stdin is not None and count_waiting_bytes(process.stdin.fileno()) == 0, 10, "it is read"
            )
            filler.unlink()
            process.stdin.write(b"written\n")
            until(lambda: log.read_bytes().endswith(b"written\n"), 10, "there is a log again")
            process.stdin.close()
            assert process.wait(30) == 0
    finally:
        namespaces.close()


def count_waiting_bytes(fd: int) -> int:
    """Return the number of bytes in a pipe. `fd` is one of its ends."""
    (count,) = struct.unpack("i", fcntl.ioctl(fd, termios.FIONREAD, b"\0\0\0\0"))
    return int(count)
