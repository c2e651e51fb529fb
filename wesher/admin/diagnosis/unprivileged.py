"""`python -I -m wesher.admin.diagnosis.unprivileged`: call a function in a process without privileges.

Some commands run as root, but what they read from the network may come from a stranger or a hostile node. Root
therefore has a child do it as the agent's user. The child trusts root, and gets the function and its arguments as a
pickle. Root trusts nothing that comes back, and only reads typed values from it (parsing/bounded_json.py).

The child has a session of its own, or it could type commands into root's terminal.
"""

from __future__ import annotations

import json
import pickle
import sys
from collections.abc import Callable
from typing import Final, TypeVar

from privhelper.sandbox import drop_privileges
from wesher.common.host.programs import run_untrusted
from wesher.common.host.users import Credentials, choose_reader
from wesher.common.parsing.bounded_json import parse_json, to_json
from wesher.launcher.sandbox.egress import is_confined

_TIMEOUT_S: Final = 120.0
"""Enough to probe all contacts: sixteen are tried at once, and each may take ten seconds."""

_MAX_ANSWER_BYTES: Final = 1 << 20

_T = TypeVar("_T")


def call_unprivileged(user: Credentials, kind: type[_T], function: Callable[..., _T], *arguments: object) -> _T:
    """Call `function` in a child process that runs as `user`, and return its result.

    If the egress table (launcher/sandbox/egress.py) confines that user, it may not allow the ports that we need, so the
    user from `choose_reader` stands in. Raises OSError if the child fails, and ValueError if the result is not a
    `kind`.
    """
    output = run_untrusted(
        *(sys.executable, "-I", "-m", __spec__.name),
        user=choose_reader() if is_confined(user.uid) else user,
        given=pickle.dumps((function, arguments)),
        timeout_s=_TIMEOUT_S,
        max_output_bytes=_MAX_ANSWER_BYTES,
    )
    return parse_json(output, kind)


def main() -> None:
    """Drop privileges, call the function pickled on standard input, and print its result as JSON."""
    drop_privileges()
    function, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301 - from root
    json.dump(to_json(function(*arguments)), sys.stdout)


if __name__ == "__main__":
    main()
