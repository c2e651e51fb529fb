"""When the table of tracked connections counts as small. tests/vm has the real one."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from wesher.admin.diagnosis.host import conntrack


@pytest.mark.parametrize(
    ("memory_mib", "limit", "is_small"), [(480, "", True), (1900, "", False), (480, "65536", False), (480, "0", False)]
)
def test_the_memory_decides_until_the_module_is_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memory_mib: int, limit: str, is_small: bool
) -> None:
    monkeypatch.setattr(conntrack, "_SYSCTLS", str(tmp_path))
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": memory_mib * 256, "SC_PAGE_SIZE": 4096}.get)
    if limit:
        (tmp_path / "nf_conntrack_max").write_text(limit)
    assert (any(conntrack.find_small_table()), any(conntrack.find_full_table())) == (is_small, False)
