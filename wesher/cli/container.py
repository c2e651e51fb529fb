"""What to do instead of the commands that manage a host, when they are run in one of wesher's containers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wesher.common.host.programs import find_program
from wesher.common.output.messages import NotPossibleInContainer

_REFUSALS: Final = {
    "gateway": (
        "this image cannot set up forwarding; run the image `gateway` "
        "(docs/reference/containers.md#as-a-gateway in wesher's source)"
    ),
    "guest": "a container cannot serve guests; use a node that has wesher installed on its host",
    "join": (
        "a container cannot change its own settings; turn the token into files with `join --files`, then recreate "
        "wesher's containers with them (docs/guides/containers.md#add-a-node in wesher's source)"
    ),
    "uninstall": (
        "a container cannot remove itself; stop and remove wesher's containers "
        "(docs/guides/containers.md#upgrade-or-leave in wesher's source)"
    ),
}


def refuse_host_command(command: str, arguments: Sequence[str]) -> None:
    """Raise CommandError if `command` can't do its job in this container."""
    if command not in _REFUSALS:
        return

    options = {argument.partition("=")[0] for argument in arguments}
    if "--help" in options or "-h" in options:
        return
    if command == "join" and ("--files" in options or "--pod" in options):
        return
    if command == "gateway" and find_program("nft"):
        return
    raise NotPossibleInContainer(_REFUSALS[command])
