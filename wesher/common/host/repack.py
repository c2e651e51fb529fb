"""Turn an installed release back into a .run file, so that one node can install the next."""

from __future__ import annotations

import gzip
import shlex
import tarfile
from pathlib import Path
from typing import BinaryIO


def write_installer(release: str, token: str, output: BinaryIO) -> None:
    """Write a script that installs `release` and joins with `token`, unless that is empty. Raises OSError if the
    release can't be read, or `output` can't be written.

    Callers need not catch a broken pipe: click exits quietly on EPIPE, and the program that was reading `output`, such
    as an ssh that can't connect, has printed its own error.
    """
    header = Path(release, "header.sh").read_bytes()
    token_assignment = f"\ntoken={shlex.quote(token)}".encode()
    output.write(header.replace(b"\ntoken=", token_assignment, 1))  # fills in the script's empty `token=`

    # Level 1 is a tenth larger than the default, and three times as fast.
    with (
        gzip.GzipFile(filename="", mode="wb", compresslevel=1, fileobj=output) as packed,
        tarfile.open(fileobj=packed, mode="w|") as archive,
    ):
        archive.add(release, ".")
    output.flush()
