"""Get a command through an account's login shell, and its output back.

That shell may be tcsh or fish, and its startup files may print anything, such as a window title without a newline. So
the command's own output is marked on both streams. This is only about noise: a hostile host can print the marks too.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import Final

from wesher.owner.process import Outcome

_BEGIN: Final = "wesher-output-begins"
_END: Final = "wesher-output-ends"
_FRAME: Final = f'mark() {{ echo $1; echo $1 >&2; }}; mark {_BEGIN}; "$@"; status=$?; mark {_END}; exit $status'


def join_words(words: Sequence[str]) -> str:
    """Return a command line that sh, tcsh and fish all split into these words.

    Even in single quotes, tcsh interprets an exclamation mark, and fish a backslash, so those are escaped outside them.
    """
    return re.sub(r"[!\\]", r"'\\\g<0>'", shlex.join(words))


def frame_command(words: Sequence[str]) -> str:
    """Return a command line that runs `words`, and marks where their output begins and ends."""
    return join_words(["sh", "-c", _FRAME, "sh", *words])


def strip_noise(done: Outcome) -> Outcome:
    """Return the outcome of a command from `frame_command`, without whatever the login shell has printed around it.

    If the command has never started, everything is kept, since it may say why.
    """
    errors = _cut_between_marks(done.errors.encode()).decode()
    return Outcome(done.status, _cut_between_marks(done.output), errors)


def _cut_between_marks(stream: bytes) -> bytes:
    """Return what lies between the first opening mark and the last closing one, either of which may be missing."""
    after_begin = stream.split(f"{_BEGIN}\n".encode(), 1)[-1]
    return after_begin.rsplit(f"{_END}\n".encode(), 1)[0]
