"""ssh's log has notices as well as errors."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from wesher.owner.remote.connection import Connection, Target

LOG = """\
Warning: Permanently added 'db1' (ED25519) to the list of known hosts.\r
** WARNING: connection is not using a post-quantum key exchange algorithm.\r
** This session may be vulnerable to "store now, decrypt later" attacks.\r
** The server may need to be upgraded. See https://openssh.com/pq.html\r
Connection closed by 192.0.2.7 port 22\r
"""

FAILING_SSH = """\
#!/bin/sh
for word; do
  case $word in -E*) cat "$0.log" >>"${word#-E}" && exit 255 ;; esac
done
"""


def test_a_failed_login_reports_only_its_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A notice would come first in the message, and keep a dropped connection from being tried again."""
    (tmp_path / "ssh.log").write_text(LOG)
    (tmp_path / "ssh").write_text(FAILING_SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    outcome = Connection(Target("db1"), str(tmp_path), {}).open(may_ask=False)

    assert outcome is not None
    assert list(outcome.error_lines) == ["Connection closed by 192.0.2.7 port 22"]
