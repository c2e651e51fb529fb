"""How one `wesher rpc --lasting` takes many requests, which saves an ssh session and a start of Python for each.

    node:   READY
    owner:  a request, which is one line (protocol.py)
    node:   a header with an exit status and two lengths, and then that many bytes of output and of errors
    owner:  NEXT, to start again from the top, or the end of the input

The node may exit instead of saying READY, and a connection may have been lost unnoticed. So after NEXT, wesher-owner
waits for READY before it sends a request. If that doesn't come, it can start a new process without running anything
twice.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

READY: Final = b"\nwesher-rpc-ready\n"
NEXT: Final = b"?"

_HEADER: Final = re.compile(rb"\nwesher-rpc-done (\d{1,3}) (\d{1,9}) (\d{1,9})\n")


class Frame(NamedTuple):
    """What `wesher rpc` would have printed for one request, and its exit status."""

    status: int
    output: bytes
    errors: bytes


def encode_header(status: int, output_bytes: int, error_bytes: int) -> bytes:
    return b"\nwesher-rpc-done %d %d %d\n" % (status, output_bytes, error_bytes)


def find_frame(received: bytes | bytearray) -> Frame | None:
    """Return the first frame in `received`, or None until all of it has arrived.

    What precedes the header is skipped, because a login shell may print a greeting. What follows it is only counted,
    so the output can't pass for a header.
    """
    header = _HEADER.search(received)
    if header is None:
        return None

    status, output_bytes, error_bytes = map(int, header.groups())
    output_end = header.end() + output_bytes
    errors_end = output_end + error_bytes
    if len(received) < errors_end:
        return None
    return Frame(status, bytes(received[header.end() : output_end]), bytes(received[output_end:errors_end]))
