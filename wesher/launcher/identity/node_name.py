"""The name that goes with the node key. In a mesh with an owner, an approved node keeps it whatever its host is called.

The certificate in the agent's state file says which name was approved (approved_name.py). A separate helper can't read
that file, so the name is also recorded next to the key, and `wesher service refresh` brings the record up to date.
Where nothing does, as between two containers, a node keeps the name with which it first used its key.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, suppress
from typing import Final, NamedTuple

from wesher.common.config.options import parse_node_name
from wesher.common.host.files import write_file
from wesher.common.host.users import Credentials, act_as
from wesher.common.output import messages

_APPROVED: Final = "approved"  # the second line of the file


class RecordedName(NamedTuple):
    """The content of INTERFACE.name. `is_approved` means that root has seen a certificate for the name and the key."""

    name: str = ""
    is_approved: bool = False


def read_recorded_name(key_dir: str, interface: str) -> str:
    """Return the recorded name, or "" if there is none or its key has been deleted."""
    return read_record(key_dir, interface).name


def read_record(key_dir: str, interface: str) -> RecordedName:
    """Return the record, or an empty one if it is missing or invalid, or if its key has been deleted."""
    with suppress(OSError, ValueError), act_as_owner(key_dir):
        os.lstat(f"{key_dir}/{interface}.key")  # raises if the key has been deleted
        with open(os.open(_locate(key_dir, interface), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            name, *other_lines = os.read(file.fileno(), 100).decode("ascii").splitlines()
            return RecordedName(parse_node_name(name), is_approved=_APPROVED in other_lines)
    return RecordedName()


def record_name(key_dir: str, interface: str, name: str, *, is_approved: bool = False) -> None:
    """Record `name`, or with "" remove the record. A failure is only a warning, because the node runs anyway."""
    path = _locate(key_dir, interface)
    try:
        with suppress(FileNotFoundError), act_as_owner(key_dir):
            if not name:
                os.unlink(path)
                return

            record = RecordedName(name, is_approved)
            if read_record(key_dir, interface) != record:
                write_file(path, _encode_record(record), temporary=f"{path}.new")
    except OSError as error:
        messages.warn(
            f"cannot record this node's name in {path}: {error.strerror}; fix that before you rename the host"
        )


def forget_name(key_dir: str, interface: str) -> None:
    """Remove the record. A failure is only a warning."""
    record_name(key_dir, interface, "")


def _encode_record(record: RecordedName) -> bytes:
    text = f"{record.name}\n"
    if record.is_approved:
        text += f"{_APPROVED}\n"
    return text.encode("ascii")


def _locate(key_dir: str, interface: str) -> str:
    return f"{key_dir}/{interface}.name"


def act_as_owner(directory: str) -> AbstractContextManager[None]:
    """Return a context in which root acts as the user who owns `directory`. Root may lack the capability to enter
    another user's directory, and mustn't leave files of its own there."""
    info = os.lstat(directory)
    return act_as(Credentials(info.st_uid, info.st_gid))
