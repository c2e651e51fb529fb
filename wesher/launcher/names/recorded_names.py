"""Read the names in the helper's record (warden/names.py). In a mesh with an owner, the helper has verified each of
them, so the agent can keep a name out of the record, but can't put a false one in."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address

from privhelper.bounds import Address
from wesher.common.host.files import open_regular_file
from wesher.warden.record import NAMES_LINE_BYTES, Record


def locate_names_record(key_dir: str, interface: str) -> str:
    return f"{key_dir}/{interface}.names"


def read_recorded_names(key_dir: str, interface: str) -> dict[Address, str]:
    """Return the nodes' names by their addresses. A helper that writes no hosts file has none. Raises OSError."""
    try:
        with open(locate_names_record(key_dir, interface), "rb", opener=open_regular_file) as file:
            lines = Record(file.fileno(), NAMES_LINE_BYTES).saved
    except FileNotFoundError:
        return {}

    names = {}
    for line in lines:
        with suppress(ValueError):  # a damaged line
            address, name, _ = line.split(maxsplit=2)
            names[ip_address(address)] = name
    return names
