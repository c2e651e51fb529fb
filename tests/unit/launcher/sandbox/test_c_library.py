"""The seccomp filters are made for glibc, and would kill a process on musl."""

from __future__ import annotations

import errno
import os

import pytest

from privhelper.sandbox import NoSandbox
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import prepare_sandbox
from wesher.launcher.sandbox.profiles import AGENT_PROFILE


@pytest.fixture(autouse=True)
def musl(monkeypatch: pytest.MonkeyPatch) -> None:
    def confstr(_name: str) -> str:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "confstr", confstr)


def test_a_strict_sandbox_refuses_musl_and_names_the_release_file() -> None:
    with pytest.raises(NoSandbox, match=r"needs glibc.*\.run file"):
        prepare_sandbox("strict", AGENT_PROFILE, Grants())


def test_otherwise_the_process_runs_without_the_filter_and_says_so() -> None:
    prepared = prepare_sandbox("available", AGENT_PROFILE, Grants())
    for fd in prepared.list_fds():
        os.close(fd)
    assert prepared.program is None
    assert "sandbox without seccomp" in str(prepared.remark)
