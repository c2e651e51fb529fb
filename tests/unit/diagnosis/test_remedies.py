"""The remedies of a node that is not signed or was evicted, if its helper is not visible. The other case needs a real
helper: tests/e2e/test_owner_views.py."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.status_answers import status
from tests.unit.command_line import Run

KEY = "3hF0cZ+kUQ8Yx0m1c0Yk5lq3zM7v6b2QxK1y8s4T9wE="


@pytest.mark.parametrize(
    ("name", "address", "arguments"),
    [
        ("web3", "10.9.9.9", f"web3 {KEY} 10.9.9.9"),
        ("node1", "10.59.73.60", f"node1 {KEY}"),  # this address follows from the name
        ("$(reboot)", "10.9.9.9", rf"$'\x24\x28reboot\x29' {KEY} 10.9.9.9"),
    ],
)
def test_without_the_helper_the_user_compares_the_key(
    ask_daemon: Run, tmp_path: Path, name: str, address: str, arguments: str
) -> None:
    """The agent runs in a container of its own, and could name another key. The name is safe to paste."""
    answer = status(name=name, problems=("NOT_SIGNED_HERE",))
    answer["node"] |= {"public_key": KEY, "overlay_addr": address}
    with serving(tmp_path, {"/status": answer}):
        _, out, _ = ask_daemon("status", "--check")
    assert "if this key matches the output of `sudo wg show wgoverlay public-key` on this host" in out
    assert out.endswith(f", have the owner run on a node of the mesh: sudo wesher approve {arguments}\n")


@pytest.mark.parametrize("problem", ["EVICTED_WITH_KEY /etc/shadow", f"NOT_SIGNED_YET {KEY}"])
def test_the_agent_cannot_report_a_whole_command(ask_daemon: Run, tmp_path: Path, problem: str) -> None:
    """Root would run it."""
    with serving(tmp_path, {"/status": status(problems=(problem,))}):
        _, out, _ = ask_daemon("status")
    assert "problem: the agent reports a problem that this command does not recognize" in out


def test_without_the_helper_the_key_file_is_the_default_one(ask_daemon: Run, tmp_path: Path) -> None:
    """The variable of the helper's container can be set for the command too."""
    with serving(tmp_path, {"/status": status(problems=("EVICTED_HERE",))}):
        _, out, _ = ask_daemon("status")
    assert "`sudo rm /var/lib/wesher-priv/wgoverlay.key`" in out
