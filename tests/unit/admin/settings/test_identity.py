"""A change of identity that is cut short at any step. tests/matrix has the real services."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from wesher.admin.control.daemon import Daemon
from wesher.admin.settings import identity, service
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity import Approval, IdentityTrial
from wesher.admin.settings.identity_record import Identity, IdentityRecord
from wesher.common.admission.encoding import encode_key
from wesher.common.output.messages import CommandError
from wesher.launcher.identity.approved_name import read_public_key
from wesher.launcher.identity.keys import encode_node_key, make_node_key

OLD_KEY, NEW_KEY = (encode_node_key(make_node_key()) for _ in range(2))


class PowerCut(BaseException):
    pass


class Host:
    """A node's files. `delivered` has the statements that its agent was given."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.directory, self.key = directory, directory / "wg.key"
        self.file = SettingsFile(str(directory / "wesher"), str(directory / "lock"))
        self.file.write("old")
        self.delivered: list[str] = []
        new, old = self._install("new", NEW_KEY), self._install("old", OLD_KEY)
        self.record = IdentityRecord(old, new, "/none", str(directory), "wg")

    def _install(self, name: str, key: bytes) -> Identity:
        self.key.write_bytes(key)
        return Identity(name, encode_key(read_public_key(str(self.directory), "wg") or b""), f"revoke {name}")

    def post(self, _kind: object, arguments: Mapping[str, Any]) -> None:
        self.delivered += arguments["statements"]


def cut_power_at(step: int, patch: pytest.MonkeyPatch) -> None:
    """Let `step` changes to a directory succeed, and no more."""
    steps = count()

    def guard(function: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any, **options: Any) -> None:
            if next(steps) >= step:
                raise PowerCut
            function(*arguments, **options)

        return call

    for name in ("rename", "link", "unlink"):
        patch.setattr(os, name, guard(getattr(os, name)))


@pytest.mark.parametrize("fault", ["", "no other node answers"])
def test_after_a_power_cut_at_any_step_one_identity_is_whole_and_only_the_other_is_revoked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    for module, name in ((identity, "ignore_signals"), (identity, "start_supervisor"), (service, "systemctl")):
        monkeypatch.setattr(module, name, Mock())
    monkeypatch.setattr(IdentityTrial, "_rejoin", lambda *_: "")
    monkeypatch.setattr(identity, "await_recovery", lambda *_, **__: fault)
    outcomes = set()
    for step in range(30):
        host = Host(tmp_path / str(step))
        monkeypatch.setattr(Daemon, "post", host.post)
        monkeypatch.setattr(SettingsFile, "of_service", lambda _, file=host.file: file)
        monkeypatch.setattr(service, "start_supervisor", lambda _, file=host.file: identity.retire_loser(file))
        trial = IdentityTrial("wesher", host.file, Daemon("", ""), Mock(), host.record, Approval(NEW_KEY, "approve"))
        with monkeypatch.context() as patch, suppress(PowerCut, CommandError):
            cut_power_at(step, patch)
            trial.run("new")

        service.undo_abandoned_trial_at_start("wesher", print)

        outcome = host.file.read(), host.key.read_bytes(), frozenset(host.delivered)
        assert outcome in {
            ("old", OLD_KEY, frozenset()),
            ("old", OLD_KEY, frozenset(("revoke new",))),
            ("old", OLD_KEY, frozenset(("approve", "revoke new"))),
            ("new", NEW_KEY, frozenset(("approve", "revoke old"))),
        }, step
        assert [*host.directory.glob("*.before-set"), *host.directory.glob("*.identity")] == [], step
        outcomes.add(outcome[0])
    assert outcomes == ({"old"} if fault else {"old", "new"})
