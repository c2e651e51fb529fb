"""The helper never makes the hosts file larger than it can read."""

import errno
from ipaddress import ip_address

import pytest

from privhelper import hosts
from privhelper.hosts import HostsFile, make_banner

OPERATORS_LINE = b"127.0.0.1 localhost\n"


def test_too_many_names_are_refused_and_the_file_can_still_be_cleaned(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(hosts, "MAX_FILE", 20_000)
    path = tmp_path / "hosts"
    path.write_bytes(OPERATORS_LINE)

    with path.open("r+b") as opened:
        file = HostsFile(opened.fileno(), make_banner("wgoverlay"))
        with pytest.raises(OSError, match=f"Errno {errno.EFBIG}"):
            file.write({ip_address(0x0A000000 + number): f"node{number}" for number in range(1000)})
        file.write({}, at_exit=True)

    assert path.read_bytes() == OPERATORS_LINE
