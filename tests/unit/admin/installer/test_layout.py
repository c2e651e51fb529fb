"""What an upgrade deletes in /opt/wesher."""

from pathlib import Path

import pytest

from wesher.admin.installer import layout
from wesher.version import VERSION


def test_older_releases_and_candidates_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kept = {"99.0.0-1", "1.0.0-backup"}
    for name in {*kept, f"{VERSION}-1", "1.0.0rc1-12", "1.0.0-1"}:
        (tmp_path / name).mkdir()
    (tmp_path / "current").symlink_to("99.0.0-1")
    monkeypatch.setattr(layout, "ROOT", str(tmp_path))
    monkeypatch.setattr(layout, "CURRENT", str(tmp_path / "current"))
    layout.remove_old_releases()
    assert {path.name for path in tmp_path.iterdir()} == {*kept, "current"}
