"""A small table of tracked connections. Its size is one setting for the whole kernel, so this needs a guest."""

from __future__ import annotations

import re
import socket
from pathlib import Path

import pytest

from tests.lab import Lab, pages
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import OWNER, start_approved
from tests.vm.services import run

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

LIMIT = Path("/proc/sys/net/netfilter/nf_conntrack_max")


def find_fixes(output: str) -> list[str]:
    return re.findall("sysctl -w .*", output)


@pytest.mark.cures("CONNTRACK_SMALL", "CONNTRACK_FULL")
def test_a_small_table_is_reported_with_the_first_rule_and_when_it_fills_up() -> None:
    run("modprobe", "nf_conntrack")
    before = LIMIT.read_text()
    try:
        with Lab(1) as lab:
            (node,) = lab.nodes
            LIMIT.write_text("1024")
            assert find_fixes(node.wesher("set", f"owner={OWNER.option}", "allow=admin*:22").stderr)
            assert not find_fixes(node.wesher("set", "allow+=ci:22").stderr)

            start_approved(node)  # this kernel only takes access rules from the units, and any rule turns tracking on
            node.inside.nft("table inet t { chain c { type filter hook input priority 0; ct state new accept; }; }")
            node.run("sysctl", "net.netfilter.nf_conntrack_udp_timeout=900")
            assert node.wesher("status", "--check").stdout == ""
            with inside(node.inside), socket.socket(type=socket.SOCK_DGRAM) as sock:
                for port in range(1000, 1900):
                    sock.sendto(b"", ("127.0.0.1", port))
            (fix,) = find_fixes(node.wesher("status", "--check", check=False).stdout)
            run("sh", "-ec", fix)
            assert node.wesher("status", "--check").stdout == ""

        LIMIT.write_text("1024")
        run("sh", "-ec", pages.ACCESS_RULES.find("echo nf_conntrack").replace("sudo ", ""))
        assert int(LIMIT.read_text()) == 65536
    finally:
        LIMIT.write_text(before)
