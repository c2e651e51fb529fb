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

_ERRORS: Final = (OSError, Unresponsive, ValueError, LookupError, TypeError, StopIteration)


class Peer(NamedTuple):
    name: Name
    is_alive: bool


def find_local_name(interface: str = "") -> str:
    """Return this computer's name in the mesh, or the one that it would get. The agent isn't asked, because this name
    may be signed."""
    with suppress(OSError):  # as on a Mac
        if helper := find_helper(interface or OPTIONS_BY_NAME["interface"].default):
            return helper.settings["node-name"]
    return os.uname().nodename


def find_local_peer(address: str) -> Peer | None:
    with suppress(*_ERRORS):
        members = (one for one in _list_members() if one["state"] != "revoked")
        member = next(one for one in members if one["overlay_addr"] == address)
        return Peer(Name(member["name"]), member["state"] == "alive")
    return None


def find_held_address(name: str) -> str:
    """Return the address that wesher has written into the hosts file for `name`, or ""."""
    lines = (line.lower().split() for line in read_text(HOSTS_FILE).splitlines() if "automatically by wesher" in line)
    return next((words[0] for words in lines if words[1] == name.lower() and not words[0].startswith("#")), "")


def has_own_hosts_line(name: str) -> bool:
    """Return whether the user has put `name` into the hosts file, in which case wesher doesn't."""
    lines = (line for line in read_text(HOSTS_FILE).lower().splitlines() if "automatically by wesher" not in line)
    return any(name.lower() in line.partition("#")[0].split()[1:] for line in lines)


def _list_members() -> Any:
    return json.loads(exchange(["wesher", "members", "--json"]).output)["members"]
