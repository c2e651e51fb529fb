"""A check of each command that wesher-owner prints in any test at a desk: the user must be able to paste it."""

from __future__ import annotations

import re
import shlex

from wesher.owner.main import cli

_VERB = f"(?:{'|'.join(cli.commands)})"
_BARE_COMMAND = re.compile(rf"wesher-owner {_VERB}\b.*")
_ARGUMENTS = re.compile(rf"""(?:wesher-owner {_VERB}|sudo wesher) ((?:'[^'\n]*'|[^`;"\n])*)""")


def check_and_shorten_commands(screen: str, mesh_file: str, key_file: str) -> str:
    """Check that each command on the screen names the mesh file and has no wildcard that the shell would expand.

    Return the screen as a user of the default files would see it, so that tests needn't spell out the options.
    """
    if screen.startswith(("Usage: ", "<!")):  # help has placeholders, and the report has HTML's quoting
        return screen
    assert not _BARE_COMMAND.findall(screen), "print this with wesher.owner.terminal, which adds --file"

    file_option = re.escape(shlex.quote(mesh_file))
    key_option = re.escape(shlex.quote(key_file))
    screen = re.sub(f"wesher-owner --file {file_option}(?: --key {key_option})?", "wesher-owner", screen)

    for arguments in _ARGUMENTS.findall(screen):
        unquoted = re.sub("'[^']*'", "", arguments)
        assert not re.search(r"[*\[$]", unquoted), f"quote this with shlex: {arguments}"
    return screen
