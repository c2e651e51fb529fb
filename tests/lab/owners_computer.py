"""Run wesher-owner against nodes that have no sshd. tests/deploy has the real one."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.lab.pages import ROOT

OWNER_COMMAND: Final = (sys.executable, "-c", "from wesher.cli.owner.main import main; main()")

_SSH: Final = """#!/bin/sh
case $* in -G*) exit ;; esac
while [ "$1" != -- ]; do shift; done
case $2 in
{cases}
esac
echo "ssh: Could not resolve hostname $2" >&2
exit 255
"""


def make_environment(directory: Path, entrances: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the words that give wesher-owner its files in `directory`, and an ssh that enters each destination with
    the words in `entrances`."""
    cases = (f'{name}) exec {shlex.join(words)} sh -c "$3" ;;' for name, words in entrances.items())
    ssh = directory / "ssh"
    ssh.write_text(_SSH.format(cases="\n".join(cases)))
    ssh.chmod(0o755)
    return [
        *("env", "TERM=dumb", "COLUMNS=500", f"PYTHONPATH={ROOT}", f"PATH={directory}:{os.environ['PATH']}"),
        *(f"WESHER_OWNER_KEY={directory}/key", f"WESHER_MESH_FILE={directory}/mesh.toml"),
    ]
