"""The keys and addresses of a mesh's former guests, which an old checkout of the mesh file must not bring back.

Every node keeps the list, so that it outlives the one that served them. It lies next to the settings, where neither the
agent nor the helper can write, and only a purge removes it. Each entry has a line, so damage to one spares the rest.
"""

from __future__ import annotations

import os
from ipaddress import ip_address
from typing import Final

from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.host.files import read_text, write_file
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Retired
from wesher.common.service.instance import Instance

_HEADING: Final = "# The keys and addresses that no guest may have again."
"""Tells an empty list from a file that has lost its content."""


def read_retired(instance: Instance) -> tuple[Retired, str]:
    """Return the entries that can be read and, if there may be others, the problem with its fix."""
    path, keys, addresses = instance.retired_guests_file, [], []
    try:
        lines = _read_lines(path)
    except OSError as error:
        return Retired(), f"{path} cannot be read: {error.strerror}; fix that"
    is_intact = _HEADING in lines
    for line in lines:
        try:
            if line.endswith("="):
                keys.append(parse_public_key(line))
            elif line != _HEADING:
                addresses.append(ip_address(line.partition("%")[0]))
        except ValueError:
            is_intact = False
    problem = f"the list of removed guests in {path} is damaged; replace it with another node's copy"
    return Retired(keys=tuple(keys), addresses=tuple(addresses)), "" if is_intact else problem


def add_retired(instance: Instance, more: Retired) -> None:
    """Extend the list, without hiding any damage. The caller holds the guests' lock. Raises CommandError."""
    path = instance.retired_guests_file
    try:
        lines = _read_lines(path)
        if new := {*map(encode_key, more.keys), *map(str, more.addresses)}.difference(lines):
            os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
            write_file(path, "\n".join([*lines, *sorted(new), ""]).encode("utf-8", "surrogateescape"))
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}; fix that and try again") from None


def _read_lines(path: str) -> list[str]:
    return [*filter(None, read_text(path).splitlines())] if os.path.lexists(path) else [_HEADING]
