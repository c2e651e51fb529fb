"""`wesher gateway --watch` on a host whose firewall is large, changes all the time, or is iptables-legacy."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.lab import Lab, Node, until
from tests.lab.lab import wesher_command
from tests.lab.namespaces import inside
from wesher.common.ipc.verdicts import GATEWAY_DIR, VERDICTS_FILE, find_verdict
from wesher.common.wording.faults import Fault
from wesher.gateway.system import has_rule_for

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

OFFICE = "172.20.7.0/24"
WAREHOUSE = "172.20.9.0/24"
NFT_CALLS = f"{GATEWAY_DIR}/nft-calls"  # the watcher's sandbox lets it write nowhere else
UNIT = Path(__file__).parents[2] / "dist/systemd/wesher-gateway-watch.service"

FOREIGN_TABLES = """
table ip nat { chain services { type nat hook prerouting priority dstnat; }; }
table ip bans { set banned { type ipv4_addr; }; chain in { type filter hook input priority 0; }; }
table ip filter { chain FORWARD { type filter hook forward priority 0; }; }
"""


@pytest.fixture
def gateway(make_lab: Callable[[int], Lab]) -> Node:
    node = make_lab(1).nodes[0]
    node.inside.ip(f"route add {OFFICE} dev eth0")
    return node


def read_verdict(gateway: Node, later_s: float = 0) -> Fault:
    """Return what an agent would make of the present file, `later_s` from now."""
    return find_verdict(
        gateway.read(VERDICTS_FILE).decode(), "wgoverlay", ip_network(OFFICE), time.monotonic() + later_s
    )


def replace_nft(gateway: Node, first: str) -> None:
    """Have the shell command `first` run before each call of nft."""
    gateway.run("mount", "-t", "tmpfs", "tmpfs", "/usr/local/sbin")
    gateway.write("/usr/local/sbin/nft", f'#!/bin/sh\n{first}\nexec /usr/sbin/nft "$@"\n'.encode(), 0o755)


def await_renewal(gateway: Node) -> None:
    before = gateway.read(VERDICTS_FILE)
    until(lambda: gateway.read(VERDICTS_FILE) != before, 10, "the watcher has renewed the verdicts")


def test_a_single_run_vouches_for_forwarding_only_for_a_while(gateway: Node) -> None:
    assert "wesher gateway --watch" in gateway.wesher("gateway", "--routes", OFFICE).stdout
    assert (read_verdict(gateway), read_verdict(gateway, 30)) == (Fault.ACCEPTED, Fault.GATEWAY_UNWATCHED)


def test_the_watcher_follows_legacy_rules_with_only_the_capabilities_of_its_unit(gateway: Node) -> None:
    assert "\nCapabilityBoundingSet=CAP_NET_ADMIN\n" in UNIT.read_text()
    gateway.wesher("gateway", "--routes", OFFICE)
    gateway.start_program("setpriv", "--bounding-set=-all,+net_admin", wesher_command(), "gateway", "--watch")
    await_renewal(gateway)
    for policy, verdict in (("DROP", Fault.GATEWAY_BLOCKED), ("ACCEPT", Fault.ACCEPTED)):
        gateway.run("iptables-legacy", "-P", "FORWARD", policy)
        until(lambda v=verdict: read_verdict(gateway) is v, 10, f"the verdict is {verdict.name}")


def test_the_watcher_lists_only_tables_that_can_drop_packets_and_only_after_a_change_to_rules(gateway: Node) -> None:
    gateway.inside.nft(FOREIGN_TABLES)
    gateway.wesher("gateway", "--routes", OFFICE)
    replace_nft(gateway, f'echo "$*" >>{NFT_CALLS}')
    gateway.start("gateway", "--watch")
    await_renewal(gateway)
    await_renewal(gateway)  # it has heard of its own table

    gateway.write(NFT_CALLS, b"")
    gateway.inside.nft("add element ip bans banned { 45.33.9.9 }")
    gateway.inside.ip("link add veth0 type veth peer name inner", "link set veth0 up", "link delete veth0")
    await_renewal(gateway)
    await_renewal(gateway)
    assert gateway.read(NFT_CALLS) == b""

    gateway.inside.nft("add rule ip filter FORWARD drop")
    until(lambda: read_verdict(gateway) is Fault.GATEWAY_BLOCKED, 10, "the new rule is noticed")
    assert gateway.read(NFT_CALLS) == b"list table ip filter\n"


def test_a_change_among_more_than_the_watcher_can_hear_is_not_lost(gateway: Node) -> None:
    """The notifications about a large ruleset overflow its socket."""
    gateway.wesher("gateway", "--routes", OFFICE)
    gateway.start("gateway", "--watch")
    await_renewal(gateway)
    await_renewal(gateway)  # otherwise the notification about its own table would make it look anyway
    many = "".join(f"add rule ip filter FORWARD tcp sport {port} counter\n" for port in range(1, 5000))
    gateway.inside.nft(f"{FOREIGN_TABLES}{many}add rule ip filter FORWARD drop\ndelete table ip wesher")
    until(lambda: read_verdict(gateway) is Fault.GATEWAY_BLOCKED, 10, "the new rule is noticed")
    until(lambda: "wesher" in gateway.run("nft", "list", "tables").stdout, 10, "its own table is back")


def read_generations(gateway: Node) -> tuple[set[str], set[str]]:
    """Return the suffixes of the chains in wesher's table, and of those that are in force."""
    listing = gateway.run("nft", "list", "table", "ip", "wesher").stdout
    return set(re.findall(r"chain [a-z]+_(\w+)", listing)), set(re.findall(r"goto [a-z]+_(\w+)", listing))


def follow_first_load_with(gateway: Node, command: str) -> None:
    """Have the shell `command` run once, between the two transactions that load the table."""
    replace_nft(gateway, f'[ "$1" = -f ] && mkdir /run/followed && /usr/sbin/nft -f - && exec {command}')


def test_a_firewall_reload_in_the_middle_of_a_load_does_no_harm(gateway: Node) -> None:
    gateway.wesher("gateway", "--routes", OFFICE)
    follow_first_load_with(gateway, "/usr/sbin/nft flush ruleset")
    gateway.wesher("gateway", "--routes", OFFICE)
    gateway.run("test", "-d", "/run/followed")
    present, in_force = read_generations(gateway)
    assert (len(present), in_force) == (1, present)


def test_a_load_that_is_killed_keeps_the_old_rules_and_the_next_one_cleans_up(gateway: Node) -> None:
    gateway.wesher("gateway", "--routes", OFFICE)
    _, old = read_generations(gateway)
    follow_first_load_with(gateway, "kill -9 $PPID")
    assert gateway.start("gateway", "--routes", OFFICE).wait(20) != 0
    present, in_force = read_generations(gateway)
    assert (len(present), in_force) == (2, old)

    gateway.wesher("gateway", "--routes", OFFICE)
    present, in_force = read_generations(gateway)
    assert (len(present), in_force) == (1, present)


def test_the_check_does_not_count_the_rules_of_a_load_that_was_killed(gateway: Node) -> None:
    gateway.wesher("gateway", "--routes", OFFICE)
    follow_first_load_with(gateway, "kill -9 $PPID")
    assert gateway.start("gateway", "--routes", WAREHOUSE).wait(20) != 0
    assert WAREHOUSE in gateway.run("nft", "list", "ruleset").stdout
    with inside(gateway.inside):
        assert [has_rule_for(ip_network(subnet)) for subnet in (OFFICE, WAREHOUSE)] == [True, False]


def test_a_saved_ruleset_that_is_loaded_in_the_middle_of_a_load_leaves_no_chain_behind(gateway: Node) -> None:
    follow_first_load_with(gateway, "/usr/sbin/nft 'chain ip wesher stale { type filter hook forward priority 0; }'")
    gateway.wesher("gateway", "--routes", OFFICE)
    gateway.run("test", "-d", "/run/followed")
    assert "stale" not in gateway.run("nft", "list", "ruleset").stdout


def test_rules_that_the_kernel_refuses_to_activate_are_removed_and_the_old_ones_stay(gateway: Node) -> None:
    gateway.wesher("gateway", "--routes", OFFICE)
    before = read_generations(gateway)
    # The kernel only refuses this once a chain of the type `filter` leads there.
    replace_nft(gateway, """[ "$1" = -f ] && { sed '/chain crossing/a masquerade' | /usr/sbin/nft -f -; exit; }""")
    done = gateway.wesher("gateway", "--routes", OFFICE, check=False)
    assert (done.returncode, "the kernel refuses the forwarding rules" in done.stderr) == (1, True)
    assert read_generations(gateway) == before


def test_a_listing_that_never_ends_stops_neither_a_single_run_nor_the_watcher(gateway: Node) -> None:
    """nft starts over at each change, so this is what it does while a large ruleset keeps changing."""
    gateway.inside.nft(FOREIGN_TABLES)
    replace_nft(gateway, 'while [ "$*" = "list table ip filter" ]; do :; done')
    assert "unknown whether" in gateway.wesher("gateway", "--routes", OFFICE).stderr
    watcher = gateway.start("gateway", "--watch")
    until(lambda: "unknown whether" in watcher.stderr_text(), 20, "the watcher has given up")
    gateway.inside.nft("delete table ip wesher")
    until(lambda: "wesher" in gateway.run("nft", "list", "tables").stdout, 10, "its own table is back")
    assert read_verdict(gateway) is Fault.ACCEPTED


def test_the_watcher_cannot_have_roots_nft_read_a_file_for_it(gateway: Node) -> None:
    """The watcher can write the list of closed interfaces, and read the ruleset."""
    gateway.wesher("gateway", "--routes", OFFICE)
    gateway.write("/run/private", b'counter comment "only for root"\n', 0o600)
    gateway.write(f"{GATEWAY_DIR}/ip", b'a"}drop;include"/run/private";iifname{"b')
    done = gateway.wesher("gateway", "--routes", OFFICE, check=False)
    rules = gateway.run("nft", "list", "ruleset").stdout
    assert "only for root" not in rules
    assert OFFICE in rules
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
