from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.owner import fake_system
from tests.unit.owner.desk import Desk
from wesher.common import waiting
from wesher.common.service.running_helper import RunningHelper
from wesher.owner import process, terminal
from wesher.owner.local import this_node
from wesher.owner.remote import connection, handshake, paths, session, ssh
from wesher.owner.remote.lasting import LastingRpc


def _run_without_passphrase(words: Sequence[str]) -> process.Outcome:
    """Run ssh-keygen without a terminal. A key that it creates gets an empty passphrase."""
    command = list(words)
    if "-t" in words:
        command += ["-N", ""]
    return process.exchange(command)


def _answer_one_request(_rpc: LastingRpc, command: Sequence[str], *arguments: Any, **options: Any) -> process.Outcome:
    """Stand in for a `wesher rpc --lasting` that exits after each request. remote/test_lasting.py has real ones."""
    words = [word.removesuffix(" --lasting") for word in command if word != "--lasting"]
    return connection.exchange(words, *arguments, **options)  # type: ignore[attr-defined]


@pytest.fixture
def desk(
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> Desk:
    """This computer is the node `laptop`, and every wait takes a few rounds."""
    desk = Desk(tmp_path, capsys, hosts_directory=tmp_path_factory.mktemp("hosts"))
    fake_system.install(monkeypatch)
    monkeypatch.setattr(ssh, "exchange", desk.network.exchange)
    monkeypatch.setattr(connection, "exchange", desk.network.exchange)
    monkeypatch.setattr(LastingRpc, "start", _answer_one_request)
    monkeypatch.setattr(paths, "look_up", desk.network.look_up)
    monkeypatch.setattr(paths, "find_source_address", lambda _: desk.network.source_address)
    monkeypatch.setattr(handshake, "shake_hands", desk.network.shake_hands)

    monkeypatch.setattr(terminal, "ask", desk.ask)
    monkeypatch.setattr(terminal, "read_password", desk.read_password)
    monkeypatch.setattr(terminal, "has_terminal", lambda: desk.has_terminal)

    monkeypatch.setattr(this_node, "find_helper", lambda _: RunningHelper(1, {"node-name": "laptop"}))
    monkeypatch.setattr(this_node, "_list_members", list)
    monkeypatch.setattr(session, "_RETRY_INTERVAL_S", 0)
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=count(step=10).__next__, sleep=desk.pauses_s.append))
    monkeypatch.setattr("wesher.owner.local.key.run_on_terminal", _run_without_passphrase)
    return desk
