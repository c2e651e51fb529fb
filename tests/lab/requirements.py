"""The hook for the marks `root` and `needs`. If a machine cannot run a test, the test is skipped, or fails in the CI
(ci.py). The mark `needs_lasting_tables` always only skips."""

import functools
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.lab.ci import skip_but_in_ci, stop_without_its_needs
from tests.lab.namespaces import ENV

TOOLS = ("unshare", "nsenter", "setpriv", "mount", "ip", "ping", "getent", "wireguard-go", "nft", "tc")

HAS_LASTING_TABLES = tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 9)
needs_lasting_tables = pytest.mark.skipif(not HAS_LASTING_TABLES, reason="without systemd, --allow needs Linux 6.9")


@functools.cache
def explain_lack_of_namespaces() -> str | None:
    """Return why this process can't make namespaces, or None. Root in a container usually can't."""
    if os.geteuid() != 0:
        return "needs root"
    if absent := _list_absent(("unshare", "ip")):
        return absent
    script = "ip link set lo up"
    command = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "sh", "-c", script]
    tried = subprocess.run(command, env=ENV, capture_output=True, text=True, check=False)
    return f"needs CAP_SYS_ADMIN and CAP_NET_ADMIN ({tried.stderr.strip()})" if tried.returncode != 0 else None


@functools.cache
def missing() -> str | None:
    """Return the first reason why a `root` test cannot run here, or None."""
    lacks_tun = None if Path("/dev/net/tun").is_char_device() else "needs /dev/net/tun"
    return explain_lack_of_namespaces() or _list_absent(TOOLS) or lacks_tun


def _list_absent(tools: tuple[str, ...]) -> str | None:
    absent = [tool for tool in tools if shutil.which(tool, path=ENV["PATH"]) is None]
    return f"needs {', '.join(absent)}" if absent else None


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip or fail a test that cannot run here."""
    stop_without_its_needs(item)
    if item.get_closest_marker("root") is not None and (reason := missing()) is not None:
        skip_but_in_ci(reason)
