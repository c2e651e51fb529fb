"""Parse what wesher-owner and a node say to each other, and what the agent tells root's commands. The input is
`kind u8 | JSON`. Promises:

- Only ValueError is raised.
- A message between wesher-owner and a node is the same after it has been encoded and decoded again.
"""

from __future__ import annotations

from dataclasses import is_dataclass
from typing import Final

from wesher.admin.control import answers, command_answers, public_answers
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.rpc import diagnosis, protocol

KINDS: Final[list[type]] = [
    kind
    for module in (protocol, diagnosis, answers, command_answers, public_answers)
    for kind in vars(module).values()
    if isinstance(kind, type) and is_dataclass(kind) and kind.__module__ == module.__name__
]


def check(data: bytes) -> None:
    if not data:
        return
    kind = KINDS[data[0] % len(KINDS)]
    try:
        message: object = parse_json(data[1:], kind)
    except ValueError:
        return
    if kind.__module__ == protocol.__name__:
        assert protocol.decode(b"a greeting\n" + protocol.encode(message), kind) == message
