"""A reader that the agent has taken over gains nothing from the other requests of a `wesher rpc --lasting`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

import pytest

from wesher.common.host.users import READER_ID
from wesher.common.rpc.protocol import Done, GetHealth, Join, decode, encode
from wesher.owner.remote.lasting import LastingRpc

pytestmark = pytest.mark.root

PROGRAM: Final = r"""
import os, re, sys
from contextlib import suppress
from wesher.cli import main
from wesher.cli.internal import rpc
from wesher.common.host.reader import start_reader
from wesher.common.rpc import framing, protocol

def find_secrets():
    with open("/proc/self/maps") as maps, open("/proc/self/mem", "rb", 0) as memory:
        for start, end in re.findall(r"(?m)^(\w+)-(\w+) rw", maps.read()):
            with suppress(OSError):
                content = os.pread(memory.fileno(), int(end, 16) - int(start, 16), int(start, 16))
                yield from (found.decode() for found in re.findall(rb"secret-[0-9]{4}", content))

def answer(_unit, request):
    secrets = sorted(set(find_secrets()))
    if isinstance(request, protocol.Join):
        return protocol.Done(warnings=(str(os.getuid()), *secrets))

    start_reader()
    injected = framing.NEXT + protocol.encode(protocol.Join(token="injected"))
    forged = protocol.encode(protocol.Done(warnings=("forged",)))
    forged = framing.READY + framing.encode_header(0, len(forged), 0) + forged
    for fd in range(3):
        with suppress(OSError):
            os.write(fd, forged)
        with suppress(OSError), open(f"/proc/{server}/fd/{fd}", "wb") as stream:
            stream.write(forged if fd else injected)
    print(forged.decode(), file=sys.stderr)
    return protocol.Done(warnings=(str(os.getuid()), *secrets))

server = os.getpid()
rpc.answer = answer
main.main()
"""


def test_a_reader_can_neither_see_nor_make_nor_answer_another_request(tmp_path: Path) -> None:
    script = tmp_path / "wesher"
    script.write_text(PROGRAM)
    command = [sys.executable, "-I", str(script), "rpc", "--lasting"]
    rpc = LastingRpc()
    try:
        outcomes = [
            rpc.start(command, encode(Join(token="secret-1111")), 60),
            rpc.ask(encode(GetHealth()), 60),
            rpc.ask(encode(Join(token="secret-2222")), 60),
        ]
    finally:
        rpc.finish()

    answers = [decode(outcome.output, Done).warnings for outcome in outcomes if outcome]
    assert answers == [("0", "secret-1111"), (str(READER_ID),), ("0", "secret-2222")]
