"""`make_output_private` changes a file that the standard output is redirected to, and nothing else."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from wesher.common.output.secret import make_output_private


@contextmanager
def redirect(path: Path) -> Iterator[None]:
    original = os.dup(1)
    target = os.open(path, os.O_RDWR)
    try:
        os.dup2(target, 1)
        yield
    finally:
        os.dup2(original, 1)
        os.close(original)
        os.close(target)


@pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o664, 0o600), (0o755, 0o700), (0o600, 0o600)])
def test_a_file_keeps_only_its_owners_permissions(tmp_path: Path, before: int, after: int) -> None:
    file = tmp_path / "token"
    file.touch()
    file.chmod(before)
    with redirect(file):
        make_output_private()
    assert stat.S_IMODE(file.stat().st_mode) == after


def test_a_pipe_stays_as_it_is(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    pipe.chmod(0o666)
    with redirect(pipe):
        make_output_private()
    assert stat.S_IMODE(pipe.stat().st_mode) == 0o666


def test_a_file_that_cannot_be_changed_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(_fd: int, _mode: int) -> None:
        raise PermissionError(errno.EPERM, "as on a FAT file system")

    monkeypatch.setattr(os, "fchmod", refuse)
    file = tmp_path / "token"
    file.touch()
    file.chmod(0o644)
    with redirect(file):
        make_output_private()
    assert "other users can read" in capsys.readouterr().err
