"""Read the cluster key from a file. Errors never quote the content, because it may be another secret.

The keys that a node of a mesh with an owner has on its disk, because an owner signs a WireGuard key that stays.

The files belong to the helper's user, so the agent cannot read them:

    INTERFACE.key        the private WireGuard key in base64, as `wg genkey` writes it
    INTERFACE.revoked    the public keys that an owner has revoked, one a line, in hex; the helper appends to it

A key file is never replaced. If a node gets its first owner, the key of a link that works becomes the node key, so its
tunnels stay.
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
from typing import Final

from privhelper.policy import Pinned
from wesher import messages
from wesher.host.files import write_file
from wesher.host.users import Credentials, act_as
from wesher.launcher.directories import hand_over_keys, has_permission
from wesher.launcher.spawn import LaunchError
from wesher.messages import UserError
from wesher.options import parse_cluster_key


class BadKeyFile(UserError):
    """The reason why a file gives no key, in one line."""


def read_key_file(path: str, warn: Callable[[str], None] = messages.warn) -> bytes:
    """Return the key. Call `warn` if every user can read the file. Raises BadKeyFile."""
    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            text = _decode_text(file.read(4096))
    except OSError as error:
        raise BadKeyFile(f"cluster key file {path} cannot be read: {error.strerror}") from None
    if stat.S_ISREG(mode) and mode & stat.S_IROTH:
        warn(f"every user can read the cluster key in {path}; run: chmod 600 {path}")
    if "\n" in text.strip():
        raise BadKeyFile(f"cluster key file {path} has more than one line; write only the key into it")
    try:
        return parse_cluster_key(text)
    except ValueError as error:
        raise BadKeyFile(f"cluster key file {path}: {error}") from None


def _decode_text(data: bytes) -> str:
    """Decode a text file. Editors on Windows may write a byte-order mark first, or UTF-16."""
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")


_MAX_REVOKED_BYTES: Final = 8 << 20  # 120,000 keys, which no owner revokes

_REVOKED_KEY: Final = re.compile(rb"[0-9a-f]{64}$", re.MULTILINE)
"""A whole line, or the end of a line whose beginning is from a write that failed."""


@dataclass(frozen=True, slots=True)
class NodeKeys:
    """The node key, the revoked keys, and a descriptor that appends to their file. `path` is the file of the node key.
    Without an owner, there are none."""

    private_key: bytes | None = field(default=None, repr=False)
    revoked: frozenset[bytes] = frozenset()
    revoked_fd: int | None = None
    path: str = ""


def open_node_keys(pinned: Pinned, directory: str, helper: Credentials, link_key: bytes = b"") -> NodeKeys:
    """Return the keys in `directory`, if the mesh has an owner. Without a node key, make a new one. At the first start
    with an owner, use `link_key` instead, the private key of a link that works. Raises LaunchError."""
    if not pinned.owners:
        return NodeKeys()
    hand_over_keys(directory, helper)
    with act_as(helper):
        path = locate_node_key(directory, pinned.interface)
        revoked = f"{directory}/{pinned.interface}.revoked"
        # Later, a user removes the file to get a new key, and the link still has the old one.
        private_key = read_node_key(path, helper) or _make_node_key(path, b"" if os.path.lexists(revoked) else link_key)
        return NodeKeys(private_key, *_open_revoked_keys(revoked), path)


def locate_node_key(directory: str, interface: str) -> str:
    """Return the path of the node key."""
    return f"{directory}/{interface}.key"


def read_node_key(path: str, helper: Credentials) -> bytes | None:
    """Return the node key; None if there is no file. Raises LaunchError, also if only `helper` cannot read it."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            if not has_permission(os.fstat(file.fileno()), helper, stat.S_IROTH):
                raise PermissionError(EACCES, os.strerror(EACCES))
            return _parse_key(file.read(100))
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        reason = _explain_open_error(error, path, helper) if isinstance(error, OSError) else str(error)
        # A key that merely can't be opened is still the one that the owner has approved.
        is_damaged = isinstance(error, ValueError)
        fix = "restore it, or move it away and have a new key approved" if is_damaged else "correct that"
        raise LaunchError(f"node key {path} cannot be read: {reason}; {fix}") from None


def _explain_open_error(error: OSError, path: str, helper: Credentials) -> str:
    with suppress(OSError):
        owner = os.lstat(path).st_uid
        if isinstance(error, PermissionError) and owner != helper.uid:
            return f"it belongs to uid {owner}, not {helper.uid}"
    return messages.explain_open_error(error, path)


def _parse_key(text: bytes) -> bytes:
    with suppress(ValueError):
        key = base64.b64decode(text.strip(), validate=True)
        if len(key) == 32 and any(key):
            return _clamp(key)
    raise ValueError("it is not the base64 of a private key")


def _make_node_key(path: str, link_key: bytes) -> bytes:
    key = link_key or _clamp(secrets.token_bytes(32))
    try:
        write_file(path, base64.b64encode(key) + b"\n", overwrite=False)
    except OSError as error:
        raise LaunchError(
            f"node key {path} cannot be written: {error.strerror}; correct that, or give another --key-dir"
        ) from None
    messages.warn(f"made the node key {path}; an owner must approve it, see: sudo wesher status")
    return key


def _clamp(key: bytes) -> bytes:
    """Return the private key in the form in which WireGuard stores it. X25519 ignores or sets these bits anyway."""
    return bytes([key[0] & 0xF8, *key[1:31], key[31] & 0x7F | 0x40])


def _open_revoked_keys(path: str) -> tuple[frozenset[bytes], int]:
    """Return the keys in the file, and a descriptor that appends to it. Each write waits for the disk, so that a power
    failure forgets no revocation. Raises LaunchError."""
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_DSYNC | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    try:
        fd = os.open(path, flags, 0o600)
        found = _REVOKED_KEY.findall(os.pread(fd, _MAX_REVOKED_BYTES, 0))
    except OSError as error:
        reason = messages.explain_open_error(error, path)
        raise LaunchError(f"the file of revoked keys {path} cannot be opened: {reason}; correct that") from None
    return frozenset(bytes.fromhex(key.decode("ascii")) for key in found), fd
