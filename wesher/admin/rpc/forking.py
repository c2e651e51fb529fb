"""`wesher rpc --lasting`: import once, and fork a worker for each request (common/rpc/framing.py).

A worker is an ordinary `wesher rpc`, so one that only reads still drops root before it hears from the agent
(common/host/reader.py). The agent may take such a reader over, which must gain it nothing beyond that one request:

- The worker gives up the login's input and output once it has its request, so it can't send or take another.
- It writes to files of a fixed size, and the parent announces their lengths, so it can't forge another answer.
- The parent never has a request or an answer in its memory. These may hold keys, which later workers would inherit.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from wesher.common.host.release import ROOT
from wesher.common.host.syscalls import make_bounded_memfd
from wesher.common.rpc.framing import NEXT, READY, encode_header
from wesher.common.rpc.protocol import MAX_BYTES

IDLE_TIMEOUT_S: Final = 60
"""How long to wait for wesher-owner to send or to receive. sshd may take hours to notice that it has vanished."""

_STDIN: Final = 0
_STDOUT: Final = 1
_STDERR: Final = 2


def fork_for_each_request() -> bytes:
    """Return the next request, each time in a new worker, whose output and exit status become the answer.

    The parent never returns. It exits at the end of its input, after IDLE_TIMEOUT_S, or once another release has been
    installed, but never while a worker runs.
    """
    release = _find_installed_release()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, there is no exit status to wait for
    gc.freeze()  # or a worker's garbage collection would copy all of the parent's pages

    while True:
        output_fd = make_bounded_memfd("rpc-output", MAX_BYTES)
        errors_fd = make_bounded_memfd("rpc-errors", MAX_BYTES)
        pid = os.fork()
        if pid == 0:
            return _become_worker(output_fd, errors_fd)
        _, wait_status = os.waitpid(pid, 0)

        with _exit_if_stalled():
            _send_answer(os.waitstatus_to_exitcode(wait_status), output_fd, errors_fd)
            os.close(output_fd)
            os.close(errors_fd)
            wants_more = os.read(_STDIN, len(NEXT)) == NEXT
        if not wants_more or _find_installed_release() != release:
            sys.exit(0)


def _find_installed_release() -> str:
    return os.path.realpath(f"{ROOT}/current")


def _become_worker(output_fd: int, errors_fd: int) -> bytes:
    """Read and return one request, and then replace the standard streams with /dev/null and these files."""
    with _exit_if_stalled():
        os.write(_STDOUT, READY)
        request = sys.stdin.buffer.readline(MAX_BYTES)

    null_fd = os.open(os.devnull, os.O_RDONLY)
    for fd, standard_fd in ((null_fd, _STDIN), (output_fd, _STDOUT), (errors_fd, _STDERR)):
        os.dup2(fd, standard_fd)
        os.close(fd)
    return request


def _send_answer(exit_code: int, output_fd: int, errors_fd: int) -> None:
    """Send a worker's exit status and what it has written. Exits if that worker has waited in vain for a request."""
    if exit_code == -signal.SIGALRM:
        sys.exit(1)
    status = exit_code if exit_code >= 0 else 128 - exit_code  # as a shell reports a signal

    # We share each file's offset with the worker, so that is how much it has written.
    lengths = {fd: os.lseek(fd, 0, os.SEEK_CUR) for fd in (output_fd, errors_fd)}
    os.write(_STDOUT, encode_header(status, lengths[output_fd], lengths[errors_fd]))
    for fd, length in lengths.items():
        offset = 0
        while sent := os.sendfile(_STDOUT, fd, offset, length - offset):
            offset += sent


@contextmanager
def _exit_if_stalled() -> Iterator[None]:
    """Have SIGALRM end this process if the block takes longer than IDLE_TIMEOUT_S."""
    signal.alarm(IDLE_TIMEOUT_S)
    try:
        yield
    finally:
        signal.alarm(0)
