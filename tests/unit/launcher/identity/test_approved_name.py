"""How root learns the node's approved name from a state file that a hostile agent may have written."""

from __future__ import annotations

import base64
import os
from ipaddress import ip_network
from pathlib import Path

import pytest
from nacl.bindings import crypto_scalarmult_base

from tests.lab.owner import Owner
from wesher.common.host.users import READER_ID
from wesher.common.state.saved_state import SavedLocalNode, SavedState, parse_state, render_state
from wesher.common.wire.extensions import SignedStatement
from wesher.launcher.identity import approved_name
from wesher.launcher.identity.node_name import read_recorded_name
from wesher.warden.addressing import derive

pytestmark = pytest.mark.root


NET, RANGE = ip_network("10.0.0.0/8"), ip_network("10.7.0.0/18")
OWNER, TOKEN = Owner(), Owner(b"t" * 32)
PRIVATE_KEY = bytes(range(32))
KEYS = crypto_scalarmult_base(PRIVATE_KEY), bytes(range(1, 33))


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """The key is recorded as web1's, but the state has no certificate for it."""
    (tmp_path / "wg.key").write_bytes(base64.b64encode(PRIVATE_KEY))
    (tmp_path / "wg.name").write_text("web1\n")
    write_state(tmp_path)
    return tmp_path


def write_state(files: Path, *statements: SignedStatement) -> None:
    state = SavedState(bytes(32), (), SavedLocalNode("web1", 1, 0, 0), statements=statements)
    (files / "wg.json").write_bytes(render_state(state))


def sign_with_token(name: str) -> tuple[SignedStatement, ...]:
    return TOKEN.approve(name, *KEYS, str(derive(RANGE, name.encode(), 0))), OWNER.grant(TOKEN, name[:2], RANGE)


def find_name(files: Path) -> str:
    return approved_name.find_kept_name(str(files), "wg", f"{files}/wg.json", (OWNER.public_key,), NET)


def start(files: Path, configured: str = "") -> str:
    """Return the name that the next helper gets."""
    approved_name.record_kept_name(str(files), "wg", f"{files}/wg.json", (OWNER.public_key,), NET, configured)
    return read_recorded_name(str(files), "wg")


def test_only_an_owner_can_sign_a_new_name(files: Path) -> None:
    write_state(files, *sign_with_token("ci-7"))
    assert find_name(files) == "web1"
    write_state(files, OWNER.approve("db1", *KEYS))
    assert find_name(files) == "db1"


def test_a_token_confirms_the_name_that_root_has_configured(files: Path) -> None:
    write_state(files, *sign_with_token("ci-7"))
    assert start(files, "ci-7") == "ci-7"
    assert start(files) == "ci-7"


@pytest.mark.parametrize("statements", [(OWNER.approve("web1", *KEYS),), sign_with_token("web1")])
def test_hiding_a_certificate_does_not_bring_the_host_name_back(
    files: Path, statements: tuple[SignedStatement, ...]
) -> None:
    write_state(files, *statements)
    assert start(files) == "web1"
    write_state(files)
    assert start(files) == "web1"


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
