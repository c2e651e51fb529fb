"""What this computer knows if it is a node itself. None of this takes root."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import Any, Final, NamedTuple

from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.host.files import read_text
from wesher.common.service.running_helper import find_helper
from wesher.common.wording.text import Name
from wesher.owner.process import Unresponsive, exchange

HOSTS_FILE: Final = "/etc/hosts"

_HOSTS_MARK: Final = "automatically by wesher"  # in the comment on each line that wesher has written
_ERRORS: Final = (OSError, Unresponsive, ValueError, LookupError, TypeError)


class Peer(NamedTuple):
    name: Name
    is_alive: bool


def find_local_name(interface: str = "") -> str:
    """Return this computer's name in the mesh, or else its host name, which it would get on joining.

    The name comes from the helper's options. The agent isn't asked, because it may be compromised, and the owner may
    sign this name.
    """
    with suppress(OSError):  # as on a Mac
        if helper := find_helper(interface or OPTIONS_BY_NAME["interface"].default):
            return helper.settings["node-name"]
    return os.uname().nodename


def find_local_peer(address: str) -> Peer | None:
    """Return the unrevoked member at this overlay address, or None if wesher here knows none, or can't be asked."""
    with suppress(*_ERRORS):
        for member in _list_members():
            if member["state"] != "revoked" and member["overlay_addr"] == address:
                return Peer(Name(member["name"]), is_alive=member["state"] == "alive")
    return None


def find_held_address(name: str) -> str:
    """Return the address that wesher has written into the hosts file for `name`, or ""."""
    for line in read_text(HOSTS_FILE).splitlines():
        if _HOSTS_MARK not in line:
            continue
        address, host_name, *_ = line.lower().split()
        if host_name == name.lower() and not address.startswith("#"):
            return address
    return ""


def has_own_hosts_line(name: str) -> bool:
    """Return whether the user has put `name` into the hosts file, in which case wesher doesn't."""
    for line in read_text(HOSTS_FILE).lower().splitlines():
        if _HOSTS_MARK in line:
            continue
        entry, _, _comment = line.partition("#")
        host_names = entry.split()[1:]
        if name.lower() in host_names:
            return True
    return False


def _list_members() -> Any:
    return json.loads(exchange(["wesher", "members", "--json"]).output)["members"]
