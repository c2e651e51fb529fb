"""Access rules on nodes that are started by hand. tests/deploy/test_set.py has them under systemd."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.checks import last_words
from tests.e2e.diagnosis import findings, why
from tests.lab import Lab, Node, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.faults import expect_cause
from tests.lab.lab import wesher_command
from tests.lab.mesh import managed_names, rename, send, start, status
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import OWNED, OWNER, approve, start_approved, start_signed
from tests.lab.processes import find_helper
from tests.lab.requirements import HAS_LASTING_TABLES, needs_lasting_tables
from wesher.common.host.nftables import NETLINK_NETFILTER
from wesher.common.output.messages import CommandError
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import CheckRename, Losses
from wesher.common.rpc.rules_reports import RulesReports
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name

pytestmark = pytest.mark.root


def count_netfilter_sockets(pid: int) -> int:
    rows = map(str.split, Path(f"/proc/{pid}/net/netlink").read_text().splitlines())
    sockets = {f"socket:[{row[-1]}]" for row in rows if row[1] == str(NETLINK_NETFILTER)}
    return sum(os.readlink(fd) in sockets for fd in Path(f"/proc/{pid}/fd").iterdir())


def find_open_ports(source: Node, target: Node) -> set[int]:
    address = managed_names(source)[target.name]
    with stream_datagrams(source.inside.pid, target.inside.pid, address, (22, 5432)) as tally:
        until(lambda: tally.sent > 20, 5, "some datagrams are sent")
    return set(tally.arrived)


@needs_lasting_tables
def test_the_rules_follow_a_join_raise_no_alarm_and_end_with_the_node(lab: Lab) -> None:
    database, web, other = lab.nodes
    for node, name in zip(lab.nodes, ("db1", "web1", "other1"), strict=True):
        rename(node, name)
    ruled = start_approved(database, "--allow", "web*:5432")
    plain, _ = (start(node, *OWNED, "--join", database.address) for node in (web, other))
    approve(database, web, other)
    until(lambda: web.ping("db1") and other.ping("db1"), 30, "the tunnels work")

    assert [find_open_ports(node, database) for node in (web, other)] == [{5432}, set()]
    assert [count_netfilter_sockets(daemon.pid) for daemon in (ruled, plain)] == [0, 0]
    assert [count_netfilter_sockets(find_helper(daemon.pid)) for daemon in (ruled, plain)] == [4, 3]  # 3 as the keeper
    assert "access rules: web*:5432" in database.wesher("status").stdout.splitlines()
    assert why(web, "db1:22").text == "the access rules of db1 do not allow web1 to reach port 22"
    assert why(web, "db1:5432").text == expect_cause(Fault.SERVICE_REFUSES, name="db1", port=5432)
    until(lambda: not any(map(findings, lab.nodes)), 30, "no node reports a problem")

    ruled.signal(signal.SIGTERM)
    assert ruled.wait(20) == 0
    database.wesher("leave")
    assert "wesher" not in database.run("nft", "list", "tables").stdout


@needs_lasting_tables
def test_why_knows_which_destinations_a_gateway_opens(make_lab: Callable[[int], Lab]) -> None:
    """Nothing answers in the subnet, so only the gateway's report tells a forbidden host from a silent one."""
    gateway, laptop = make_lab(2).nodes
    rename(gateway, "gw1")
    rename(laptop, "anna")
    start_approved(gateway, "--routes", "172.20.7.0/24", "--allow", "anna+bob:172.20.7.0/28:443,anna:22")
    start(laptop, *OWNED, "--join", gateway.address, "--accept-routes", "172.20.7.0/24", "--allow", "none")
    approve(gateway, laptop)
    until(lambda: laptop.ping("gw1"), 30, "the tunnel works")

    def is_forbidden(target: str) -> bool:
        return "access rules of gw1" in laptop.wesher("why", target, check=False).stdout

    until(lambda: is_forbidden("172.20.7.99:443"), 30, "the route is in use")
    assert [is_forbidden(target) for target in ("172.20.7.5:443", "172.20.7.5:22", "gw1:443")] == [False, True, True]
    assert find_open_ports(gateway, laptop) == set()

    gateway.inside.ip("address add 172.20.7.1/32 dev lo")  # its own address there is open by either kind of rule
    assert [is_forbidden(f"172.20.7.1:{port}") for port in (22, 443, 80)] == [False, False, True]


@needs_lasting_tables
def test_a_node_knows_whether_the_rename_of_another_would_cut_off_its_login(make_lab: Callable[[int], Lab]) -> None:
    server, laptop = make_lab(2).nodes
    rename(server, "store")
    rename(laptop, "laptop")
    start_approved(server, "--allow", "laptop:22,admin*:22")
    start(laptop, *OWNED, "--join", server.address)
    approve(server, laptop)
    until(lambda: laptop.ping("store"), 30, "the tunnel works")

    def check(name: str) -> tuple[bool, bool]:
        request = protocol.encode(CheckRename(old=Name("laptop"), new=Name(name)))
        answer = subprocess.check_output(server.inside.enter(wesher_command(), "rpc"), input=request)
        losses = protocol.decode(answer, Losses)
        return bool(losses.texts), losses.cuts_connection

    assert check("desk") == (True, False)
    with inside(server.inside):
        sshd = socket.create_server(("", 22))
    with inside(laptop.inside):
        login = socket.socket()
    with sshd, login:
        login.connect((managed_names(laptop)["store"], 22))
        assert (check("desk"), check("admin1")) == ((True, True), (False, False))


def test_a_start_by_hand_is_refused_unless_the_rules_would_survive_a_crash(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    if HAS_LASTING_TABLES:
        daemon = start_approved(node, "--allow", "web*")
        daemon.signal(signal.SIGKILL)
        daemon.wait(20)
        assert "from_tunnels" in node.run("nft", "list", "ruleset").stdout
        start_approved(node)
    else:
        status, line = last_words(start(node, *OWNED, "--allow", "web*"))
        assert (status, line.partition(",")[0]) == (1, "--allow needs nftables in Linux 6.9")
        assert "wgoverlay" not in node.run("ip", "link").stdout
    assert "wesher-wgoverlay" not in node.run("nft", "list", "tables").stdout


def test_a_member_reports_its_rules_and_owners_only_in_a_mesh_with_an_owner(lab: Lab) -> None:
    witness, member, unowned = lab.nodes
    start(unowned)
    start_signed([witness, member])
    request = protocol.encode(protocol.AskMembers(names=(Name(member.name), Name("stranger"))))
    output = subprocess.check_output(witness.inside.enter(wesher_command(), "rpc"), input=request)
    known, stranger = protocol.decode(output, RulesReports).members
    assert (known.rules.digest, known.rules.is_wide_open, known.rules.owners) == (
        digest_policy(Policy()),
        True,
        (OWNER.public_key,),
    )
    assert (stranger.is_live, stranger.rules) == (False, None)
    until(lambda: status(unowned), 10, "the third node is up")
    with pytest.raises(CommandError):
        send(unowned, RulesReports, names=[unowned.name])
