"""The fixes for a node that is unapproved or revoked. tests/e2e/test_owner_views.py has them with a real helper."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.agent.owned_node import address_of
from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.status_answers import status
from tests.unit.command_line import Run
from wesher.common.service import running_helper
from wesher.common.service.running_helper import RunningHelper

KEY = "3hF0cZ+kUQ8Yx0m1c0Yk5lq3zM7v6b2QxK1y8s4T9wE="
GOSSIP_KEY, OTHER_KEY = "G" * 42 + "A=", "X" * 42 + "A="


@pytest.mark.parametrize(
    ("name", "address", "arguments"),
    [
        ("web3", "10.9.9.9", f"web3 {KEY}{GOSSIP_KEY} 10.9.9.9"),
        ("node1", "10.59.73.60", f"node1 {KEY}{GOSSIP_KEY}"),  # this address follows from the name
        ("$(reboot)", "10.9.9.9", rf"$'\x24\x28reboot\x29' {KEY}{GOSSIP_KEY} 10.9.9.9"),
    ],
)
def test_without_the_helper_the_user_compares_the_key(
    ask_daemon: Run, tmp_path: Path, name: str, address: str, arguments: str
) -> None:
    """The agent runs in a container of its own, and could name another key. The name is safe to paste."""
    answer = status(name=name, problems=("NOT_SIGNED_HERE",))
    answer["node"] |= {"public_key": KEY, "gossip_key": GOSSIP_KEY, "overlay_addr": address}
    with serving(tmp_path, {"/status": answer}):
        _, out, _ = ask_daemon("status", "--check")
    assert (
        "if the key in this command starts with the output of `sudo wg show wgoverlay public-key` on this host" in out
    )
    assert out.endswith(f", have the owner run it: wesher-owner approve {arguments}\n")


@pytest.mark.parametrize(
    ("pinned", "claimed", "printed"),
    [
        pytest.param("", address_of("web3"), "", id="the name's first address"),
        pytest.param("", address_of("web3", 4), f" {address_of('web3', 4)}", id="a later address of the name"),
        pytest.param("", address_of("db1"), "", id="another node's address"),
        pytest.param("10.0.0.9", address_of("web3", 4), " 10.0.0.9", id="--address"),
    ],
)
def test_an_agent_can_only_choose_which_of_its_own_addresses_is_approved(
    ask_daemon: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pinned: str, claimed: object, printed: str
) -> None:
    """The name and both keys come from the helper, whatever the agent claims."""
    settings = {"node-name": "web3", "public-key": KEY, "gossip-key": GOSSIP_KEY, "address": pinned}
    monkeypatch.setattr(running_helper, "find_helper", lambda _: RunningHelper(1, settings))
    answer = status(name="db1", problems=("NOT_SIGNED_HERE",))
    answer["node"] |= {"public_key": OTHER_KEY, "gossip_key": OTHER_KEY, "overlay_addr": str(claimed)}
    with serving(tmp_path, {"/status": answer}):
        _, out, _ = ask_daemon("status", "--check")
    assert out.endswith(f" wesher-owner approve web3 {KEY}{GOSSIP_KEY}{printed}\n")


@pytest.mark.parametrize("problem", ["KEY_REVOKED_IN_FILE /etc/shadow", f"NOT_SIGNED_YET {KEY}"])
def test_the_agent_cannot_report_a_whole_command(ask_daemon: Run, tmp_path: Path, problem: str) -> None:
    """Root would run it."""
    with serving(tmp_path, {"/status": status(problems=(problem,))}):
        _, out, _ = ask_daemon("status")
    assert "problem: the agent reported a problem that this command does not recognize" in out


def test_without_the_helper_the_key_file_is_the_default_one(ask_daemon: Run, tmp_path: Path) -> None:
    """The variable of the helper's container can be set for the command too."""
    with serving(tmp_path, {"/status": status(problems=("KEY_REVOKED_HERE",))}):
        _, out, _ = ask_daemon("status")
    assert "`sudo rm /var/lib/wesher-priv/wgoverlay.key`" in out
