"""Which name a node with an owner keeps, for a process that can read both its key and the agent's state file.

    the state file                               the node's name, unless --node-name is set
    has a valid certificate for the key          the one in the certificate
    has none at all, so it was never approved    the host name
    is missing, or the owner has changed         the recorded one (node_name.py)

The agent may be compromised, so only an owner's or a token's signature can change the recorded name to another, and
root leaves it to a reader (host/reader.py) to parse the file and check that signature.
"""

from __future__ import annotations

import os

from nacl.bindings import crypto_scalarmult_base

from privhelper.addressing import Network
from wesher.agent.state import read_state_bytes
from wesher.host.reader import call_in_reader, delegate
from wesher.host.users import Credentials
from wesher.launcher.keys import locate_node_key, read_node_key
from wesher.launcher.node_name import act_as_owner, read_recorded_name
from wesher.launcher.spawn import LaunchError
from wesher.mesh.ownership import find_approved_name
from wesher.mesh.saved_state import StateError, parse_state
from wesher.messages import UserError
from wesher.options import parse_node_name


def find_kept_name(key_dir: str, interface: str, state_file: str, owners: tuple[bytes, ...], net: Network) -> str:
    """Return the name by the table above, or "" for the host name."""
    recorded = read_recorded_name(key_dir, interface)
    read_files = delegate(_read_files, key_dir, interface, state_file)  # after the fork, which would copy the node key

    def choose_name() -> str:
        try:
            public_key, content = read_files()
            saved = parse_state(content) if content else None
        except (OSError, LaunchError, StateError):  # the start reports these
            return recorded
        if public_key is None or saved is None or saved.local_node is None:
            return recorded
        if not any(public_key in signed.statement for signed in saved.statements):
            return ""
        return find_approved_name(saved.statements, public_key, owners, net) or recorded

    try:
        name = call_in_reader(lambda: choose_name().encode("ascii")).decode("ascii")
        return name and parse_node_name(name)
    except (UserError, ValueError):
        return recorded


def _read_files(key_dir: str, interface: str, state_file: str) -> tuple[bytes | None, bytes | None]:
    """Return the node's public key and the content of the state file. Raises OSError, LaunchError or StateError."""
    public_key = read_public_key(key_dir, interface)
    with act_as_owner(os.path.dirname(state_file)):
        return public_key, read_state_bytes(state_file)


def read_public_key(key_dir: str, interface: str) -> bytes | None:
    """Return the public half of the node key, or None if there is no file. Raises OSError or LaunchError."""
    with act_as_owner(key_dir):
        key = read_node_key(locate_node_key(key_dir, interface), Credentials(os.geteuid(), os.getegid()))
    return key and crypto_scalarmult_base(key)
