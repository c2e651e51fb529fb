from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.recorder.host import Host


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    """A node that has just booted for the first time."""
    host = Host(tmp_path, monkeypatch)
    host.boot()
    return host
