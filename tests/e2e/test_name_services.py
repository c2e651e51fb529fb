"""Which sources of user and host names wesher consults."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

LOOK_UP = """
import grp, pwd, socket, sys
sys.executable = f"{sys.argv[1]}/bin/python"
import wesher
for look_up, name in (pwd.getpwnam, "root"), (grp.getgrnam, "root"), (socket.gethostbyname, "localhost"):
    try:
        print(bool(look_up(name)))
    except (KeyError, OSError):
        print(False)
"""


@pytest.mark.parametrize("has_own_glibc", [True, False])
def test_only_a_python_with_its_own_glibc_ignores_the_hosts_modules(tmp_path: Path, has_own_glibc: bool) -> None:
    """This nsswitch.conf names only a module that doesn't exist, so whoever follows it finds nothing."""
    (tmp_path / "nsswitch.conf").write_text("passwd: absent\ngroup: absent\nhosts: absent\n")
    if has_own_glibc:
        (tmp_path / "build-id").touch()
    script = 'mount --bind "$1/nsswitch.conf" /etc/nsswitch.conf && exec "$2" -I -c "$3" "$1"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", str(tmp_path), sys.executable, LOOK_UP]
    assert subprocess.check_output(command, text=True).split() == [str(has_own_glibc)] * 3
