"""`python -I -m wesher.diagnosis.unprivileged`: call a function in a process without privileges.

Root often runs a command, but answers from the network may come from a stranger or a hostile member. So root starts a
process of the agent's user, which calls the function. The process trusts root, and gets the function and its arguments
as a pickle. Root trusts nothing that comes back, and reads only typed values (wesher/bounded_json.py).

The process has its own session. Otherwise it could type commands into root's terminal.
"""

from __future__ import annotations

import json
import pickle
import sys
from collections.abc import Callable
from typing import Final, TypeVar

from privhelper.sandbox import drop_privileges
from wesher.bounded_json import parse_json, to_json
from wesher.host.programs import run_untrusted
from wesher.host.users import Credentials

_TIMEOUT_S: Final = 120.0
"""Seconds for all members to join. Sixteen are tried at the same time, and each may take ten seconds."""

_MAX_ANSWER_BYTES: Final = 1 << 20  # bytes of the process's output

_T = TypeVar("_T")


def call_unprivileged(user: Credentials, kind: type[_T], function: Callable[..., _T], *arguments: object) -> _T:
    """Return the result of `function`, which is a `kind`, as a process of `user` finds it. Raises OSError, and
    ValueError if the process returns something else."""
    output = run_untrusted(
        *(sys.executable, "-I", "-m", __spec__.name),
        user=user,
        given=pickle.dumps((function, arguments)),
        timeout_s=_TIMEOUT_S,
        max_output_bytes=_MAX_ANSWER_BYTES,
    )
    return parse_json(output, kind)


def main() -> None:
    """Read the function and its arguments from standard input, and write the result to standard output."""
    drop_privileges()
    function, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301 - from root
    json.dump(to_json(function(*arguments)), sys.stdout)


if __name__ == "__main__":
    main()
