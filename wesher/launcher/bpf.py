"""Classic BPF programs (linux/filter.h), with which the kernel decides about a packet before any process sees it."""

from __future__ import annotations

import socket
import struct
from array import array
from collections.abc import Sequence
from typing import Final, NamedTuple

INSTRUCTION: Final = struct.Struct("=HBBI")  # opcode, how many to skip if true and if false, operand

LOAD_WORD: Final = 0x20
LOAD_HALF_WORD: Final = 0x28
LOAD_BYTE: Final = 0x30
_JUMP_IF_EQUAL: Final = 0x15
_RETURN: Final = 0x06


class Field(NamedTuple):
    """A `value` that a packet has at `offset`, in network byte order. `load` gives its size."""

    load: int
    offset: int
    value: int


def encode_if_all(fields: Sequence[Field], body: list[bytes], base: int = 0) -> list[bytes]:
    """Return instructions that run `body` if the packet has all `fields`, and skip it otherwise. Their offsets count
    from `base`."""
    for field in reversed(fields):
        load = INSTRUCTION.pack(field.load, 0, 0, base + field.offset)
        compare = INSTRUCTION.pack(_JUMP_IF_EQUAL, 0, len(body), field.value)
        body = [load, compare, *body]
    return body


def encode_return(result: int) -> bytes:
    return INSTRUCTION.pack(_RETURN, 0, 0, result)


def attach(sock: socket.socket, option: int, program: Sequence[bytes]) -> None:
    """Attach `program` to the socket, through the socket option `option`. Raises OSError if the kernel refuses."""
    code = array("B", b"".join(program))
    code_address, _ = code.buffer_info()
    sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("HP", len(program), code_address))  # struct sock_fprog
