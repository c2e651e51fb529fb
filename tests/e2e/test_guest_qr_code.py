"""`wesher guest add` on a terminal."""

from __future__ import annotations

from collections.abc import Callable

import click
import pytest

from tests.lab import Lab, until, wesher_command
from tests.lab.mesh import start, status
from tests.unit.cli.qr_reader import LIGHT, decode

pytestmark = pytest.mark.root


def test_a_terminal_shows_the_settings_also_as_a_qr_code(make_lab: Callable[[int], Lab]) -> None:
    """If the terminal is too narrow for the code, nothing is changed."""
    (node,) = make_lab(1).nodes
    start(node)
    until(lambda: status(node), 10, "it is up")
    add = f"{wesher_command()} guest add phone --endpoint {node.address}"

    def show(columns: int) -> str:
        command = f"stty cols {columns} rows 24; {add}"
        return node.run("script", "--quiet", "--return", "--command", command, "/dev/null", check=False).stdout

    assert "this terminal has 50" in show(50)
    assert node.run("ls", "/etc/wireguard").stdout == ""
    text, _, picture = show(80).replace("\r", "").partition("\n\n\x1b")
    code = "\n".join(line for line in click.unstyle(f"\x1b{picture}").splitlines() if set(line) <= set(LIGHT) and line)
    assert decode(code) == f"{text}\n"
    assert text.endswith("\nPersistentKeepalive = 25")
