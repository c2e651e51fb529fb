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
    """Even in single quotes, tcsh interprets an exclamation mark, and fish a backslash."""
    return re.sub(r"[!\\]", r"'\\\g<0>'", shlex.join(words))


def frame_command(words: Sequence[str]) -> str:
    return join_words(["sh", "-c", _FRAME, "sh", *words])


def strip_noise(done: Outcome) -> Outcome:
    """If the command has never started, everything is kept, since it may say why."""
    return Outcome(done.status, _cut(done.output), _cut(done.errors.encode("latin-1")).decode("latin-1"))


def _cut(stream: bytes) -> bytes:
    return stream.split(f"{_BEGIN}\n".encode(), 1)[-1].rsplit(f"{_END}\n".encode(), 1)[0]
