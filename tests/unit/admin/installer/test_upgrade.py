"""What a node answers if `wesher-owner upgrade` can't upgrade it."""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from wesher.cli.internal import upgrade
from wesher.common.host import release


@pytest.mark.parametrize(("is_container", "hint"), [(True, "containers.md#upgrade-or-leave"), (False, "installed it")])
def test_a_node_without_a_release_file_is_skipped_with_the_hint_that_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_container: bool, hint: str
) -> None:
    """The agent's container has no root, and an installation with pip does."""
    monkeypatch.setattr(release, "ROOT", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: int(is_container))
    monkeypatch.setattr(upgrade, "keep_root", lambda: None)
    if is_container:
        (tmp_path / "container").touch()
    result = CliRunner().invoke(upgrade.upgrade, ["plan", "2.0.0-1"])
    assert (result.exit_code, result.output.splitlines()[-1], hint in result.output) == (0, "upgrade skip", True)
