"""The argument of `wesher join`. tests/deploy/test_join.py and tests/e2e/test_join_by_hand.py really join."""

from __future__ import annotations

import base64
import os
from pathlib import Path

import pytest

from tests.unit.cli.saved_state import KEY
from tests.unit.command_line import Run
from wesher.cli import join
from wesher.joining import containers
from wesher.joining.token import Invitation, TokenContact, encode_token

TOKEN = encode_token(Invitation(KEY, (TokenContact("db1", "192.0.2.1"),), "10.0.0.0/8", 7946, 51820))


@pytest.fixture(autouse=True)
def _as_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(containers, "AGENT_UID_IN_IMAGES", os.geteuid())
    monkeypatch.setattr(join.os, "geteuid", lambda: 0)


@pytest.mark.root
def test_a_token_as_the_argument_is_not_taken_for_a_host(ask_daemon: Run, tmp_path: Path) -> None:
    code, _, err = ask_daemon("join", "--files", str(tmp_path), TOKEN)
    assert (code, err.startswith("wesher: warning: other users")) == (0, True), err
    assert base64.b64decode((tmp_path / "cluster-key").read_text()) == KEY


def test_a_truncated_token_as_the_argument_is_refused_as_a_token(ask_daemon: Run, tmp_path: Path) -> None:
    code, _, err = ask_daemon("join", "--files", str(tmp_path), TOKEN[:-5])
    assert (code, "from wesher1_ to its end" in err, list(tmp_path.iterdir())) == (1, True, [])
