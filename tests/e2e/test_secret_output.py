"""A secret that is redirected to a file, which a shell with the usual umask makes readable for everybody."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.lab import Lab, until, wesher_command
from tests.lab.mesh import start, status

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain")]


def test_only_its_owner_can_read_the_file(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    start(node)
    until(lambda: status(node), 10, "it is up")

    def redirect(command: str) -> str:
        """Return the mode of the file that has received the command's output."""
        script = f"umask 022; rm -f /run/out.conf; {wesher_command()} {command} >/run/out.conf; test -s /run/out.conf"
        return node.run("sh", "-ec", f"{script}; stat -c %a /run/out.conf").stdout.strip()

    secrets = ("invite", "key show", "key show --json", f"guest add laptop --endpoint {node.address}")
    assert {command: redirect(command) for command in secrets} == dict.fromkeys(secrets, "600")
    assert redirect("members") == "644"
