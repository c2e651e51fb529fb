"""Build a Landlock ruleset: the files that a process may open, and the TCP ports that it may connect to.

Open file descriptors stay usable. stat(2) and UDP are not restricted, and neither are connections to Unix sockets with
a path before ABI 9. ABI 1 is Linux 5.13, 2 is 5.19, 3 is 6.2 (truncate), 4 is 6.7 (TCP), 5 is 6.10 (device ioctl), and
6 is 6.12 (scopes).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from landlockpy import AccessFS, AccessNet, Ruleset, Scope, abi_version

from wesher.launcher.sandbox.sonames import skip_library_search

_TRUNCATE_MIN_ABI: Final = 3
_TCP_MIN_ABI: Final = 4

# ABI 10 could restrict UDP too, but the other nodes' addresses aren't known in advance.
_TCP: Final = AccessNet.BIND_TCP | AccessNet.CONNECT_TCP

_READ: Final = AccessFS.READ_FILE
_EXECUTE: Final = AccessFS.READ_FILE | AccessFS.EXECUTE
_WRITE: Final = (
    AccessFS.READ_FILE
    | AccessFS.READ_DIR  # to sync it
    | AccessFS.WRITE_FILE
    | AccessFS.TRUNCATE
    | AccessFS.MAKE_REG
    | AccessFS.REMOVE_FILE
)


@dataclass(frozen=True, slots=True)
class Grants:
    """The actions that a sandbox allows.

        read         read files
        browse       read files, and list directories
        execute      execute and read files
        write        read, create, write, rename and remove files
        remove       remove files
        sockets      connect to Unix sockets
        tcp_ports    connect to these ports
        signals      send signals to processes outside the sandbox

    The first six are paths, which include everything below them.
    """

    read: Sequence[str] = ()
    browse: Sequence[str] = ()
    execute: Sequence[str] = ()
    write: Sequence[str] = ()
    remove: Sequence[str] = ()
    sockets: Sequence[str] = ()
    tcp_ports: Sequence[int] = ()
    signals: bool = False


def get_abi_version() -> int:
    """Return the version of the kernel's Landlock ABI, or 0 if Landlock cannot be used."""
    with skip_library_search():
        try:
            return abi_version()
        except OSError:  # absent, disabled, or forbidden by a container's filter
            return 0


def list_missing_features(version: int) -> list[str]:
    """Return what ABI `version` cannot restrict, for the log. `version` must not be 0."""
    missing = []
    if version < _TRUNCATE_MIN_ABI:
        missing.append("landlock for truncate(2) (Linux 6.2)")
    if version < _TCP_MIN_ABI:
        missing.append("landlock for TCP (Linux 6.7)")
    return missing


def make_ruleset(grants: Grants) -> int:
    """Return the file descriptor of a ruleset that allows `grants` and denies all other files, TCP ports and abstract
    Unix sockets. Paths that don't exist are skipped. Raises OSError."""
    scopes = Scope.ABSTRACT_UNIX_SOCKET | (Scope.NONE if grants.signals else Scope.SIGNAL)
    rights = (
        (grants.read, _READ),
        (grants.browse, _READ | AccessFS.READ_DIR),
        (grants.execute, _EXECUTE),
        (grants.write, _WRITE),
        (grants.remove, AccessFS.REMOVE_FILE),
        (grants.sockets, AccessFS.RESOLVE_UNIX),
    )

    with Ruleset(handled_net=_TCP, scoped=scopes) as ruleset:
        for paths, access in rights:
            for path in paths:
                with suppress(FileNotFoundError, NotADirectoryError):
                    ruleset.allow_path(path, access)
        for port in grants.tcp_ports:
            ruleset.allow_port(port, AccessNet.CONNECT_TCP)
        return os.dup(ruleset.fileno())
