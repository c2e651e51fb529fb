from __future__ import annotations

from pathlib import Path

from wesher.common.config.settings import Settings
from wesher.recorder.access import find_sources


def test_the_record_of_names_is_granted_but_not_a_link_in_its_place(tmp_path: Path) -> None:
    settings = Settings().with_values({"key-dir": str(tmp_path)})
    names, key = tmp_path / "wgoverlay.names", tmp_path / "wgoverlay.key"
    names.touch()
    assert str(names) in find_sources(settings)

    names.rename(key)
    names.symlink_to(key)
    assert [path for path in find_sources(settings) if path.startswith(str(tmp_path))] == []
