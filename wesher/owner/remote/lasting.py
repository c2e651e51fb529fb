"""Our end of `wesher rpc --lasting`, which answers all of a command's requests to one host (common/rpc/framing.py)."""

from __future__ import annotations

import resource
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from wesher.common.rpc.framing import NEXT, READY, find_frame
from wesher.common.rpc.protocol import MAX_BYTES
from wesher.owner.process import Deadline, Outcome, Program, Unresponsive

_MAX_HOSTS: Final = 500  # each costs this computer another ssh process
_FDS_PER_HOST: Final = 3
_RESERVED_FDS: Final = 256  # for everything else, which fits into macOS's default limit

_READY_TIMEOUT_S: Final = 10.0
_EXIT_TIMEOUT_S: Final = 2.0


def make_room() -> int:
    """Raise our limit on open files as far as needed and allowed, and return how many hosts can have a LastingRpc."""
    limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(_RESERVED_FDS + _MAX_HOSTS * _FDS_PER_HOST, hard_limit)
    if limit < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard_limit))
    return (wanted - _RESERVED_FDS) // _FDS_PER_HOST


class LastingRpc:
    """A host's `wesher rpc --lasting`, if one is running. The methods raise Unresponsive, and have then stopped it."""

    def __init__(self) -> None:
        self._program: Program | None = None  # only between requests, so that one which has failed is never used again

    def start(
        self,
        command: Sequence[str],
        data: bytes,
        timeout_s: float,
        *,
        variables: Mapping[str, str] = {},
        in_background: bool = False,
        max_bytes: int = MAX_BYTES,
    ) -> Outcome:
        """Like `exchange`, for a `command` that leads to `wesher rpc --lasting`, and `data` that ends with a request.

        Return the outcome of that request or, if the command exits without an answer, its own.
        """
        deadline = Deadline(timeout_s)
        ready_deadline = Deadline(_READY_TIMEOUT_S)
        program = Program(command, variables=variables, in_background=in_background, max_bytes=max_bytes)
        program.send(data)

        # Something on the way may be waiting for more input, as sudo does after a wrong password. Ending the input
        # does no harm even if the host is only slow, since it still answers this request.
        program.wait(deadline, until=lambda: READY in program.output or ready_deadline.has_passed)
        if READY not in program.output:
            program.end_input()
        return self._await_answer(program, deadline)

    def ask(self, request: bytes, timeout_s: float) -> Outcome | None:
        """Return the outcome of a further request, or None if that wasn't sent because no process is running."""
        program = self._program
        self._program = None
        if program is None:
            return None

        deadline = Deadline(timeout_s)
        program.send(NEXT)
        if not program.wait(deadline, until=lambda: READY in program.output):
            return None
        program.send(request)
        return self._await_answer(program, deadline)

    def _await_answer(self, program: Program, deadline: Deadline) -> Outcome:
        program.wait(deadline, until=lambda: find_frame(program.output) is not None)
        frame = find_frame(program.output)
        if frame is None:
            return program.outcome

        program.output.clear()
        program.errors.clear()
        if program.is_input_ended:
            program.stop()
        else:
            self._program = program
        return Outcome(frame.status, frame.output, frame.errors.decode(errors="replace"))

    def finish(self) -> None:
        """Have the process exit, and wait briefly for that, because sshd may allow only one session at a time."""
        if self._program is not None:
            self._program.end_input()
            with suppress(Unresponsive):
                self._program.wait(Deadline(_EXIT_TIMEOUT_S))
        self.stop()

    def stop(self) -> None:
        """Hang up, which makes the process exit, without waiting for the host."""
        if self._program is not None:
            self._program.stop()
            self._program = None
