"""Run wesher-owner against nodes that have no sshd. tests/deploy has the real one."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.lab.lab import Node, wesher_command
from tests.lab.pages import ROOT

OWNER_COMMAND: Final = (sys.executable, "-c", "from wesher.owner.main import main; main()")

OWNER_KEY: Final = "/run/owner"
"""Where a test keeps the owner's private key on a node."""

_MESH_FILE: Final = "/run/mesh.toml"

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


def prepare_owner(tmp_path: Path, *nodes: Node, net: str = "10.0.0.0/8") -> list[str]:
    """Return the command that runs wesher-owner with the first node's key, and with logins on all."""
    path = f"PATH={Path(wesher_command()).parent}:/usr/sbin:/usr/bin"
    logins = {node.name: node.inside.enter("env", path) for node in nodes}
    command = [*make_environment(tmp_path, logins), *OWNER_COMMAND]

    for suffix in ("", ".pub"):
        (tmp_path / f"key{suffix}").write_bytes(nodes[0].read(OWNER_KEY + suffix))
    (tmp_path / "key").chmod(0o600)

    head = f'overlay-net = "{net}"\nowners = ["{(tmp_path / "key.pub").read_text().strip()}"]\n'
    (tmp_path / "mesh.toml").write_text(head + "".join(f'[{node.name}]\nssh = "{node.name}"\n' for node in nodes))
    subprocess.run([*command, "trust", "--yes"], check=True)
    return command


def run_owner_on(node: Node, *words: str) -> subprocess.CompletedProcess[str]:
    """Run the node's own wesher-owner with OWNER_KEY, and without a terminal."""
    path = f"PATH={Path(wesher_command()).parent}:/usr/sbin:/usr/bin"
    command = "setsid", "-w", "wesher-owner", "--key", OWNER_KEY, "--file", _MESH_FILE, *words
    return node.run("env", path, *command, check=False, timeout=120)


def settle_owner_on(node: Node, net: str = "10.0.0.0/8", owners: str = "", unit: str = "wesher") -> None:
    """Give the node a trusted mesh file whose only login is `local`. `owners` is the value of --owner, if there are
    others besides OWNER_KEY."""
    keys = (owners or node.read(f"{OWNER_KEY}.pub").decode().split()[1]).split(",")
    text = f'overlay-net = "{net}"\nowners = {json.dumps(keys)}\n[{node.name}]\nssh = "local"\nunit = "{unit}"\n'
    node.write(_MESH_FILE, text.encode())
    run_owner_on(node, "trust", "--yes").check_returncode()


def read_keys(node: Node) -> str:
    """Return the KEY of `wesher-owner approve`."""
    node_status = json.loads(node.wesher("status", "--json").stdout)["node"]
    return f"{node_status['public_key']}{node_status['gossip_key']}"


def approve_by_keys(at: Node, *nodes: Node) -> None:
    for node in nodes:
        done = run_owner_on(at, "approve", node.name, read_keys(node), "--yes")
        assert done.returncode == 0, done.stderr
