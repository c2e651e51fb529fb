"""Who parses the agent's state file when root wants to know the node's approved name."""

from __future__ import annotations

import base64
import os
from ipaddress import ip_network
from pathlib import Path

import pytest

from wesher.host.users import READER_ID
from wesher.launcher import approved_name
from wesher.mesh.saved_state import SavedLocalNode, SavedState, parse_state, render_state

pytestmark = pytest.mark.root


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """The key is recorded as web1's, but the state has no certificate for it."""
    (tmp_path / "wg.key").write_bytes(base64.b64encode(bytes(range(32))))
    (tmp_path / "wg.name").write_text("web1\n")
    (tmp_path / "wg.json").write_bytes(render_state(SavedState(bytes(32), (), SavedLocalNode("web1", 1, 0, 0))))
    return tmp_path


def find_name(files: Path) -> str:
    return approved_name.find_kept_name(str(files), "wg", f"{files}/wg.json", (bytes(32),), ip_network("10.0.0.0/8"))


@pytest.mark.guards("F-152")
def test_root_does_not_parse_the_state_file(files: Path, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def parse_and_report(content: bytes) -> SavedState:
        (directory / "uids").write_text(str(os.getresuid()))
        return parse_state(content)

    directory.chmod(0o777)
    monkeypatch.setattr(approved_name, "parse_state", parse_and_report)
    assert find_name(files) == ""
    assert (directory / "uids").read_text() == str((READER_ID,) * 3)


def test_a_crash_of_the_parser_leaves_the_recorded_name(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(approved_name, "parse_state", lambda _: os._exit(1))
    assert find_name(files) == "web1"
