"""The keys that the launcher reads from disk. Errors never quote a file's content, which may be some other secret.

The cluster key comes from a file that the operator names. In a mesh with an owner, a node also needs a WireGuard key
that lasts, because that is what the owner approves. Its files belong to the helper's user, out of the agent's reach:

    INTERFACE.key        the node key: the private WireGuard key in base64, as `wg genkey` writes it
    INTERFACE.name       the name that goes with it (node_name.py)
    INTERFACE.revoked    a revoked key and the owner's signature on each line, in hex; the helper appends to it

A revocation counts only while its signer is an owner, as it does in gossip, so replacing a stolen owner key also undoes
whatever the thief has revoked.

The launcher never replaces a key file; only a change of identity does (settings/identity.py). When a node gets its
first owner, the key of its working link becomes the node key, so the tunnels stay up.
"""

from __future__ import annotations

import base64
import codecs
import os
import re
import secrets
import stat
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from errno import EACCES
from hashlib import blake2b
from typing import Final

from wesher.common.config.options import parse_cluster_key
from wesher.common.host.files import write_file
from wesher.common.host.users import Credentials, act_as
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.launcher.directories import hand_over_keys, has_permission
from wesher.launcher.identity.node_name import forget_name, read_recorded_name, record_name
from wesher.launcher.spawn import LaunchError
from wesher.warden.options import Pinned
from wesher.warden.owner import is_signed, revocation_statement

_MAX_REVOKED_BYTES: Final = 8 << 20  # 43,000 keys, more than any owner will revoke

_REVOCATION: Final = re.compile(rb"([0-9a-f]{64}) (?=([0-9a-f]{128})(?: |$))", re.MULTILINE)
"""A key and its signature. They may follow the remains of a failed write, and a later release may add fields after
them. Matches can overlap, so that those remains never swallow the key."""


class BadKeyFile(UserError):
    """The file doesn't hold a usable cluster key."""


def read_key_file(path: str, warn: Callable[[str], None] = messages.warn) -> bytes:
    """Return the cluster key in the file, and call `warn` if it is world-readable. Raises BadKeyFile."""
    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            text = _decode_text(file.read(4096))
    except OSError as error:
        raise BadKeyFile(f"cluster key file {path} cannot be read: {error.strerror}") from None

    if stat.S_ISREG(mode) and mode & stat.S_IROTH:
        warn(f"every user can read the cluster key in {path}; run: chmod 600 {path}")
    if "\n" in text.strip():
        raise BadKeyFile(f"cluster key file {path} has more than one line; it must contain only the key")
    try:
        return parse_cluster_key(text)
    except ValueError as error:
        raise BadKeyFile(f"cluster key file {path}: {error}") from None


def _decode_text(data: bytes) -> str:
    """Decode UTF-8 or UTF-16, dropping the byte-order mark that editors on Windows may write."""
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")


@dataclass(frozen=True, slots=True)
class NodeKeys:
    """The node key and its `path`, the revoked keys, and a file descriptor that appends to those. All are empty in a
    mesh without an owner."""

    private_key: bytes | None = field(default=None, repr=False)
    revoked: frozenset[bytes] = frozenset()
    revoked_fd: int | None = None
    path: str = ""

    @property
    def private_gossip_key(self) -> bytes:
        """The agent's X25519 key. It is derived from the node key, so it needs no file of its own, and reveals nothing
        about that key (docs/internals/envelopes.md)."""
        if self.private_key is None:
            return b""
        return blake2b(b"wesher gossip key", key=self.private_key, digest_size=32).digest()


def open_node_keys(pinned: Pinned, directory: str, helper: Credentials, link_key: bytes = b"") -> NodeKeys:
    """Load the keys in `directory` if the mesh has an owner, creating the node key if it is missing. The first start
    with an owner adopts `link_key`, the private key of a working link. Raises LaunchError."""
    if not pinned.owners:
        return NodeKeys()

    hand_over_keys(directory, helper)
    with act_as(helper):
        path = locate_node_key(directory, pinned.interface)
        revoked_path = f"{directory}/{pinned.interface}.revoked"

        private_key = read_node_key(path, helper)
        if private_key is None:
            # Do this first, so that a crash can't leave the new key with the name that was recorded for the old one.
            forget_name(directory, pinned.interface)

            # Every start with an owner creates the file of revoked keys, below. If that exists and the node key
            # doesn't, the operator has deleted the key to get a new one, so the link's old key must not come back.
            is_first_start = not os.path.lexists(revoked_path)
            key_to_adopt = link_key if is_first_start else b""
            private_key = _create_node_key(path, key_to_adopt)

        if not read_recorded_name(directory, pinned.interface):
            record_name(directory, pinned.interface, pinned.node_name)

        revoked, revoked_fd = _open_revoked_keys(revoked_path, pinned)
        return NodeKeys(private_key=private_key, revoked=revoked, revoked_fd=revoked_fd, path=path)


def locate_node_key(directory: str, interface: str) -> str:
    return f"{directory}/{interface}.key"


def read_node_key(path: str, helper: Credentials) -> bytes | None:
    """Return the node key, or None if there is no file. Raises LaunchError if the file is damaged, or if either this
    process or the user `helper` can't read it."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            # S_IROTH stands for reading, whether `helper` may do so as the owner, in the group or as anybody else.
            can_helper_read = has_permission(os.fstat(file.fileno()), helper, stat.S_IROTH)
            if not can_helper_read:
                raise PermissionError(EACCES, os.strerror(EACCES))
            return _parse_private_key(file.read(100))
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        if isinstance(error, OSError):
            reason = _explain_open_error(error, path, helper)
            fix = "fix that"  # a key that merely can't be opened is still the one that the owner has approved
        else:
            reason = str(error)
            fix = "restore it, or move it away and have a new key approved"
        raise LaunchError(f"node key {path} cannot be read: {reason}; {fix}") from None


def _explain_open_error(error: OSError, path: str, helper: Credentials) -> str:
    with suppress(OSError):
        owner = os.lstat(path).st_uid
        if isinstance(error, PermissionError) and owner != helper.uid:
            return f"it belongs to uid {owner}, not {helper.uid}"
    return messages.explain_open_error(error, path)


def _parse_private_key(text: bytes) -> bytes:
    """Return the key on the first line of `text`, clamped. Raises ValueError unless it is 32 bytes in base64, and not
    all zero."""
    first_line, _, _later_additions = text.strip().partition(b"\n")
    with suppress(ValueError):
        key = base64.b64decode(first_line.strip(), validate=True)
        if len(key) == 32 and any(key):
            return _clamp(key)
    raise ValueError("it is not a private key in base64")


def _create_node_key(path: str, key_to_adopt: bytes) -> bytes:
    """Save and return `key_to_adopt`, or a new key if that is empty, and warn that an owner must approve it."""
    key = key_to_adopt or make_node_key()
    try:
        write_file(path, encode_node_key(key), temporary=f"{path}.new", overwrite=False)
    except OSError as error:
        raise LaunchError(
            f"node key {path} cannot be written: {error.strerror}; fix that, or choose another --key-dir"
        ) from None
    messages.warn(f"created the node key {path}; an owner must approve it, see: sudo wesher status")
    return key


def make_node_key() -> bytes:
    return _clamp(secrets.token_bytes(32))


def encode_node_key(key: bytes) -> bytes:
    return base64.b64encode(key) + b"\n"


def _clamp(key: bytes) -> bytes:
    """Return the private key in the form in which WireGuard stores it. X25519 ignores or sets these bits anyway."""
    return bytes([key[0] & 0xF8, *key[1:31], key[31] & 0x7F | 0x40])


def _open_revoked_keys(path: str, pinned: Pinned) -> tuple[frozenset[bytes], int]:
    """Return the keys that the current owners have revoked, and a file descriptor that appends to the file. Writes
    are synchronous, so that a power failure loses no revocation. Raises LaunchError."""
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_DSYNC | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    try:
        fd = os.open(path, flags, 0o600)
        revocations = _REVOCATION.findall(os.pread(fd, _MAX_REVOKED_BYTES, 0))
    except OSError as error:
        reason = messages.explain_open_error(error, path)
        raise LaunchError(f"the file of revoked keys {path} cannot be opened: {reason}; fix that") from None

    revoked = set()
    for key_hex, signature_hex in revocations:
        key = bytes.fromhex(key_hex.decode())
        signature = bytes.fromhex(signature_hex.decode())
        if is_signed(pinned.owners, pinned.overlay_net, revocation_statement(key), signature):
            revoked.add(key)
    return frozenset(revoked), fd
