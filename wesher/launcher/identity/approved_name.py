"""Which name a node with an owner keeps, for a process that can read both its key and the agent's state file.

    the state file                                            the node's name, unless --node-name is set
    has an owner's certificate for the key                    the one in the certificate
    has a token's, for the recorded name or --node-name       that one
    has none at all, and nothing else shows an approval       the host name
    is anything else, or missing                              the recorded one (node_name.py)

The name selects the node's access rules in a mesh file, and the agent may be compromised. So a token, which anybody may
have stolen, only confirms a name that root has given the node. An agent can also hide a certificate, so root remembers
having seen one, and takes a tunnel to a certified node as proof too. Root doesn't parse the file or check the
signatures itself: a *reader* does, which is a child process without privileges (host/reader.py).
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from nacl.bindings import crypto_scalarmult_base

from privhelper.bounds import Network
from wesher.common.admission.own_certificate import find_approved_name
from wesher.common.config.options import parse_node_name
from wesher.common.host.reader import call_in_reader, delegate
from wesher.common.host.root_calls import RootCall
from wesher.common.host.users import Credentials
from wesher.common.output.messages import UserError
from wesher.common.state.file import read_state_bytes
from wesher.common.state.saved_state import StateError, parse_state
from wesher.launcher.identity.keys import locate_node_key, read_node_key
from wesher.launcher.identity.node_name import RecordedName, act_as_owner, read_record, record_name
from wesher.launcher.names.recorded_names import locate_names_record
from wesher.launcher.spawn import LaunchError
from wesher.warden.names import Admission
from wesher.warden.record import NAMES_LINE_BYTES, Record

# What the reader reports in place of a name, which can't contain a space.
_NO_CERTIFICATE: Final = "no certificate"
_CANNOT_TELL: Final = "no verdict"


def find_kept_name(key_dir: str, interface: str, state_file: str, owners: tuple[bytes, ...], net: Network) -> str:
    """Return the name by the table above, or "" for the host name."""
    return _choose_name(key_dir, interface, state_file, owners, net).name


def record_kept_name(
    key_dir: str, interface: str, state_file: str, owners: tuple[bytes, ...], net: Network, configured: str = ""
) -> None:
    """Record the name by the table above next to the node key. `configured` is the value of --node-name."""
    name, is_approved = _choose_name(key_dir, interface, state_file, owners, net, configured)
    record_name(key_dir, interface, name, is_approved=is_approved)


def _choose_name(
    key_dir: str, interface: str, state_file: str, owners: tuple[bytes, ...], net: Network, configured: str = ""
) -> RecordedName:
    """Return the name that this node keeps, and whether it is known to be approved. `configured` is --node-name.

    That is the name in the node's certificate, or else the recorded one. A node that has no certificate and shows no
    sign of an earlier approval gets an empty name, which stands for the host name.
    """
    recorded = read_record(key_dir, interface)
    answer = _ask_reader(key_dir, interface, state_file, owners, net, token_names=(recorded.name, configured))

    if answer == _CANNOT_TELL:
        return recorded
    if answer == _NO_CERTIFICATE:
        was_approved = recorded.is_approved or _has_had_certified_peer(key_dir, interface)
        if was_approved:
            # A hostile agent could remove the certificate from its state file, so that the node gets the host name, and
            # with it that name's access rules.
            return recorded
        return RecordedName()

    try:
        return RecordedName(parse_node_name(answer), is_approved=True)
    except ValueError:  # the answer is not a valid name
        return recorded


def _ask_reader(
    key_dir: str, interface: str, state_file: str, owners: tuple[bytes, ...], net: Network, token_names: Collection[str]
) -> str:
    """Look up this node's certificate in the state file, and return one of three answers:

    the name in it    if an owner has signed it, or if a token has and the name is one of `token_names`
    _NO_CERTIFICATE   if no statement in the file mentions the node's key
    _CANNOT_TELL      in every other case, including errors

    Root doesn't parse the file itself: `find_name` runs in a *reader*, a child process without privileges.
    """
    # The reader must not inherit the private node key in its memory, so root reads the files after the fork. When the
    # reader calls `read_files`, root's process runs `_read_files`, and sends back the public key and the state.
    read_files = delegate(RootCall.READ_KEY_AND_STATE, _read_files, key_dir, interface, state_file)

    def find_name() -> str:
        try:
            public_key, content = read_files()
            saved = parse_state(content) if content else None
        except (OSError, LaunchError, StateError):  # wesher reports these when it starts
            return _CANNOT_TELL

        if public_key is None or saved is None or saved.local_node is None:
            return _CANNOT_TELL
        if not any(public_key in signed.statement for signed in saved.statements):
            return _NO_CERTIFICATE
        return find_approved_name(saved.statements, public_key, owners, net, token_names) or _CANNOT_TELL

    try:
        return call_in_reader(lambda: find_name().encode("ascii"), RootCall.READ_KEY_AND_STATE).decode("ascii")
    except (UserError, ValueError):
        return _CANNOT_TELL


def _has_had_certified_peer(key_dir: str, interface: str) -> bool:
    """Return whether the helper's record of names lists a peer with a certificate. That shows that this node has been
    approved, because such a peer only reveals itself to approved nodes."""
    with suppress(OSError), act_as_owner(key_dir):
        fd = os.open(locate_names_record(key_dir, interface), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        with open(fd, "rb"):
            lines = Record(fd, NAMES_LINE_BYTES).saved
        for line in lines:
            fields = line.split()  # the address, the name, the admission, and keys
            if len(fields) > 2 and fields[2] != Admission.UNSIGNED:
                return True
    return False


def _read_files(key_dir: str, interface: str, state_file: str) -> tuple[bytes | None, bytes | None]:
    """Return the node's public key and the content of the state file. Raises OSError, LaunchError or StateError."""
    public_key = read_public_key(key_dir, interface)
    with act_as_owner(os.path.dirname(state_file)):
        return public_key, read_state_bytes(state_file)


def read_public_key(key_dir: str, interface: str) -> bytes | None:
    """Return the public half of the node key, or None if there is no file. Raises OSError or LaunchError."""
    key = read_private_key(key_dir, interface)
    if key is None:
        return None
    return crypto_scalarmult_base(key)


def read_private_key(key_dir: str, interface: str) -> bytes | None:
    """Return the node key, or None if there is no file. Raises OSError or LaunchError."""
    with act_as_owner(key_dir):
        return read_node_key(locate_node_key(key_dir, interface), Credentials(os.geteuid(), os.getegid()))
