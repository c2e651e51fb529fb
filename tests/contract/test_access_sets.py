"""Changing the sets of --allow one address at a time, in the real kernel."""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from privhelper.access import compute_checksum
from privhelper.netlink import Change, connect
from tests.contract.test_access_table import GOSSIP_PORT, RULES, Bench, bench
from tests.lab.namespaces import inside
from tests.lab.until import bound
from wesher.common.config.options import parse_access_rules
from wesher.common.host import nftables as nft
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.launcher.firewall.access_names import name_set, name_table
from wesher.launcher.firewall.access_table import list_transactions

__all__ = ["bench"]

pytestmark = pytest.mark.root

FLOOD = """
import os, socket, sys
os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.bind((sys.argv[1], 0))
sender.sendto(b"ready", (sys.argv[2], 51820))
while True:
    sender.sendto(b"x", (sys.argv[2], 5432))
"""


def test_withdrawing_takes_only_the_rights_that_are_not_kept(bench: Bench) -> None:
    sets, address = bench.start_with(RULES, "web1"), ip_address(bench.locate("other1"))
    sets.grant(address, ["web*", "admin*"])
    for kept, expected in ((["web*", "admin*"], [True, True]), (["admin*"], [False, True]), ([], [False, False])):
        sets.withdraw(address, except_for=kept)
        assert [bench.arrives("other1", port) for port in (5432, 22)] == expected
    assert bench.arrives("web1", 5432)


def test_withdrawing_an_address_that_has_no_rights_changes_no_set(bench: Bench) -> None:
    """The helper does that for every new peer."""
    sets = bench.start_with(RULES, "web1")
    with inside(bench.host.inside), connect(NETLINK_NETFILTER, NFTABLES_GROUP) as events:
        sets.withdraw(ip_address(bench.locate("other1")))
        with pytest.raises(BlockingIOError):
            events.recv(1, socket.MSG_DONTWAIT)

        sets.withdraw(ip_address(bench.locate("web1")))
        assert events.recv(1, socket.MSG_DONTWAIT)


def test_a_set_of_rules_that_were_refused_does_not_keep_an_address_that_changes_hands(
    bench: Bench, tmp_path: Path
) -> None:
    rules_file = tmp_path / "rules"
    bench.rules_fd = bench.stack.enter_context(rules_file.open("w+b")).fileno()
    sets, address = bench.start_with("web*:80", "web1"), ip_address(bench.locate("other1"))
    pinned = replace(bench.pinned, allow=parse_access_rules("admin*:22"))
    names = {"admin*": name_set(pinned, "admin*")}
    with inside(bench.host.inside):
        *preparation, switch = list_transactions(pinned, GOSSIP_PORT, ())

    def write_rules(switch: Sequence[Change]) -> int:
        values = {"sets": names, "preparation": preparation, "switch": switch}
        rules_file.write_text(json.dumps(values, default=bytes.hex) + "\n")
        return compute_checksum(rules_file.read_bytes())

    checksum = write_rules([*switch, nft.delete_set(name_table(pinned.interface), "missing")])
    sets.prepare(names, checksum)
    sets.grant(address, ["admin*"])
    with pytest.raises(FileNotFoundError):
        sets.switch(names, checksum)
    assert [bench.arrives("web1", 80), bench.arrives("other1", 22)] == [True, False]

    sets.withdraw(address)
    sets.grant(ip_address(bench.locate("admin1")), ["admin*"])
    sets.switch(names, write_rules(switch))
    assert [bench.arrives("web1", 80), bench.arrives("other1", 22), bench.arrives("admin1", 22)] == [False, False, True]


@pytest.mark.parametrize("text", [b'{"sets": {}}\n', b'{"sets": {}, "preparation": [], "switch": [[1]]}\n'])
def test_a_malformed_file_of_rules_leaves_the_old_ones_in_force(bench: Bench, tmp_path: Path, text: bytes) -> None:
    (tmp_path / "rules").write_bytes(text)
    bench.rules_fd = bench.stack.enter_context((tmp_path / "rules").open("rb")).fileno()
    sets = bench.start_with("web*:80", "web1")

    for step in (sets.prepare, sets.switch):
        with pytest.raises(OSError, match="malformed"):
            step({}, compute_checksum(text))

    assert [bench.arrives("web1", 80), bench.arrives("web1", 22)] == [True, False]


@pytest.mark.parametrize("bench", ["10.9.0.0/24"], indirect=True)
def test_no_packet_of_a_flood_slips_in_while_its_address_is_being_withdrawn(bench: Bench) -> None:
    """A lookup has to overlap the commit, so the two run on different CPUs."""
    sets, stranger = bench.start_with("web*,admin*,backup1", "web1"), bench.locate("other1")
    with (
        bench.open(bench.host, socket.SOCK_DGRAM, port=5432) as closed,
        bench.open(bench.host, socket.SOCK_DGRAM, port=51820) as opened,
    ):
        bench.others.start_program(sys.executable, "-c", FLOOD, stranger, bench.locate("db1"))
        opened.settimeout(bound(10))
        opened.recv(1)
        bench.stack.callback(os.sched_setaffinity, 0, cpus := os.sched_getaffinity(0))
        os.sched_setaffinity(0, {min(cpus)})
        for _ in range(20_000):
            sets.withdraw(ip_address(stranger))
        with pytest.raises(TimeoutError):
            closed.recv(1)
