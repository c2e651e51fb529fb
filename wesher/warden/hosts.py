"""The hosts file as `Names` needs it. The helper edits the file (privhelper/hosts.py), and holds it open for good, so
here we look out for another file that takes its place."""

import errno
import os
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from privhelper.bounds import Address
from privhelper.hosts import HostsFile, find_lines, parse_names

if TYPE_CHECKING:
    from wesher.warden.helper_client import RemoteHostsFile


def identify(info: os.stat_result) -> tuple[int, int]:
    """Return a file's device and inode. No other file gets them while this one is open."""
    return info.st_dev, info.st_ino


class ManagedHosts:
    """The open `file`, whose `identity` was that of `path`, and in which the lines with `banner` are ours. Methods
    raise OSError.

    `host_name` may differ from the node's name. `host_names` has it with and without its domain, and no peer may have
    either, even if it is in none of the operator's lines.
    """

    def __init__(
        self,
        file: "HostsFile | RemoteHostsFile",
        path: str,
        identity: tuple[int, int],
        banner: bytes,
        host_name: str = "",
    ) -> None:
        self._file = file
        self._path = path
        self._identity = identity
        self._banner = banner

        full_name = host_name.lower()
        short_name, _, _ = full_name.partition(".")
        self.host_names = {full_name, short_name} - {""}

    def read_taken_names(self) -> frozenset[str]:
        """Return the names in the operator's lines, in lower case."""
        return parse_names(self._file.read())

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> bool:
        """Do as `HostsFile.write` does, but raise OSError (ESTALE) if the file has been replaced."""
        if self.is_replaced():  # the new file may hold a copy of our lines, but we can't open it
            raise OSError(errno.ESTALE, "the hosts file was replaced; remove wesher's lines from the new file")
        return self._file.write(names, further, at_exit=at_exit)

    def disable(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        """Disable our lines for `address`, except those with the names in `except_for`."""
        self._file.disable(address, except_for=except_for)

    def find_lines(self, address: Address, *, except_for: Collection[str]) -> Iterator[int]:
        """Yield the offsets of the lines that `disable` would change."""
        return find_lines(self._file.read(), self._banner, address, except_for=except_for)

    def is_replaced(self) -> bool:
        """Return whether our file is no longer the one at the path, whether or not there is another."""
        try:
            info = os.stat(self._path)
        except OSError:
            return True
        return identify(info) != self._identity or info.st_nlink == 0  # a bind mount still shows a deleted file

    def has_replacement(self) -> bool:
        """Return whether there is another file at the path, which the next helper could open."""
        try:
            return identify(os.stat(self._path)) != self._identity
        except OSError:
            return False
