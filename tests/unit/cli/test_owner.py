"""A node's own commands never sign."""

from __future__ import annotations

import pytest

from tests.unit.command_line import Run


@pytest.mark.parametrize(
    "words", ["approve", "approve --all", "revoke db1", "help revoke", "invite --at db1 --for=web-*", "invite --list"]
)
def test_an_owners_command_points_to_wesher_owner(ask_daemon: Run, words: str) -> None:
    code, out, err = ask_daemon(*words.split())
    assert (code, out) == (2, "")
    assert f"wesher-owner {words.removeprefix('help ').split()[0]} " in err
