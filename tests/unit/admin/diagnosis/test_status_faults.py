"""The rules of `wesher status --check`. Each finds its fault, and a mesh that is only idle has none."""

from __future__ import annotations

import subprocess
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.admin.diagnosis.samples import DESK, make_hidden
from tests.unit.cli.shown import read
from tests.unit.cli.status_answers import peer, refusal, status
from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis import status_faults
from wesher.admin.diagnosis.proof import Proof
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name, escape_name

SHARING = Fault.SHARED_ADDRESS().remedy
LAPTOP: Any = {"name": "laptop", "gossip_addr": "10.1.2.5:7946", "overlay_addr": "10.1.2.5"}


def test_an_ignored_node_is_not_reported_as_failed():
    """It runs, and waits for its owner. So a start would not help."""
    answer = status(peer(state="failed"), peer(name="b", state="failed"), problems=("UNSIGNED_IGNORED node-b",))
    ignored, failed = find_degraded(answer)
    assert ignored.startswith("this node is ignoring node-b because none of its owners has approved them")
    assert failed.startswith("b failed")


def find_degraded(answer: dict[str, Any]) -> list[str]:
    """Return the findings about an answer of the daemon."""
    return [fault.explain().text for fault in status_faults.find_faults(read(NodeStatus, answer))]


@pytest.mark.parametrize(
    "answer",
    [
        status(),
        status(peer()),
        status(peer(state="left", token="web-*")),
        status(peer(state="left", retained=True)),
        status(peer(last_handshake_s=None, tx_bytes=0)),
        status(peer(since_s=9e6, last_handshake_s=9e6, rx_bytes=1, tx_bytes=9)),
        status(peer(missed_pings=4, failed_dials=1)),
        status(peer(state="left", since_s=4.9, missed_pings=5, failed_dials=2)),
        status(health_score=3),
        status(peer(), peer(name="node-c", state="left")),
        status(peer(), peer(name="node-c", gossip_addr="192.0.2.3:7946")),
        status(peer(state="suspect", since_s=2.9)),
        status(peer(**DESK, missed_pings=9, failed_dials=9)),
        status(peer(path="direct", path_reason="over_tcp", missed_pings=9, failed_dials=9)),
    ],
)
def test_a_healthy_idle_or_intended_state_is_not_degraded(answer):
    """Operators switch off a monitoring that gives false alarms."""
    assert find_degraded(answer) == []


def test_a_node_that_was_shut_down_in_order_is_reported():
    expected = Fault.STOPPED(name=Name("node-b"), since=" 60s ago")
    assert find_degraded(status(peer(state="left"))) == [str(expected)]


@pytest.mark.parametrize(
    ("answer", "finding"),
    [
        (
            status(peer(state="failed", since_s=150.0)),
            "node-b failed 2m ago; start it; if it will not come back, run: sudo wesher forget node-b",
        ),
        (
            status(peer(state="failed", since_s=None, gossip_addr=None, retained=True)),
            "node-b failed; start it; if it will not come back, run: sudo wesher forget node-b",
        ),
        (
            status(peer(state="suspect")),
            "node-b is not responding; check that it is running and that its gossip port is open",
        ),
        (
            status(peer(missed_pings=5)),
            "node-b is alive but is not responding to this node over UDP (5 failures in a row); open its gossip port "
            "(UDP "
            "7946) between the two nodes",
        ),
        (
            status(peer(failed_dials=2, gossip_addr="[fd00::2]:7947")),
            "node-b is alive but is not responding to this node over TCP (2 failures in a row); open its gossip port "
            "(TCP "
            "port of --cluster-port) between the two nodes",
        ),
        (
            status(refused=(refusal(peer_reason="PEER_OUTSIDE_NET"),)),
            f"no tunnel to node-c: {Fault.PEER_OUTSIDE_NET()}",
        ),
        (
            status(refused=(refusal(peer_reason="KEY_CONFLICT node-b"),)),
            f"no tunnel to node-c: {Fault.KEY_CONFLICT(name='node-b')}",
        ),
        (
            status(refused=(refusal(peer_reason="ADDRESS_CONFLICT node-b"),)),
            "no tunnel to node-c: overlay address belongs to node-b; if this persists, rename one of the two hosts, "
            "then restart wesher on it",
        ),
        (
            status(refused=(refusal(hosts_reason="HOSTS_TAKEN"),)),
            "no hosts line for node-c: name belongs to this host, is an alias, or is already in the hosts file; "
            "if it is an alias, or the hosts file has a line of yours for it, remove that; "
            "otherwise rename one of the two hosts, then restart wesher on it",
        ),
        (
            status(health_score=4),
            "this node is receiving too few replies (health score 4); check for high CPU load or packet loss",
        ),
        (status(problems=("HOSTS_REPLACED",)), str(Fault.HOSTS_REPLACED())),
        (
            status(peer(), peer(name="node-c", since_s=1.0)),
            "node-b, node-c advertise the same address, 192.0.2.2:7946, so other nodes can reach only one of them; "
            + SHARING,
        ),
        (
            status(peer(gossip_addr="192.0.2.1:7946", public_key="BBBB")),
            "node-a, node-b advertise the same address, 192.0.2.1:7946, so other nodes can reach only one of them; "
            + SHARING,
        ),
    ],
)
def test_each_rule_finds_its_fault_and_names_a_remedy(answer, finding):
    """Each finding is one line."""
    assert find_degraded(answer) == [finding]


def test_the_former_name_of_this_machine_is_no_fault():
    """After a change of the host name, members know it for some seconds. It has the address and the key of this node.
    When it has failed, the user can forget it."""
    own = {"gossip_addr": "192.0.2.1:7946", "public_key": "AAAA"}
    refused = (refusal("former", peer_reason="PEER_OWN_KEY"),)
    for state in ("alive", "suspect"):
        assert find_degraded(status(peer(name="former", state=state, **own), refused=refused)) == []
    (failed,) = find_degraded(status(peer(name="former", state="failed", **own)))
    assert "node-a now has its address" in failed
    assert "wesher forget former" in failed


def test_all_faults_are_found_and_those_of_this_node_come_first():
    """Each member is named."""
    many = status(
        peer(name="x", state="failed", since_s=1.0, gossip_addr=None),
        peer(name="y", state="suspect"),
        peer(name="z", state="failed", since_s=32.0, gossip_addr="192.0.2.3:7946"),
        refused=(refusal("r", peer_reason="PEER_WEAK_KEY"),),
        problems=("HOSTS_REPLACED",),
        health_score=7,
    )
    assert [finding.split()[0] for finding in find_degraded(many)] == ["the", "this", "x", "z", "y", "no"]


def test_hidden_members_that_only_lack_a_relay_are_not_reported_as_failed():
    """A start would not help them, and no port needs to be open."""
    gone = [peer(name="web", state="failed", since_s=60.0), peer(**DESK, state="failed", since_s=60.0)]
    answer = make_hidden(status(*gone, problems=("NO_PUBLIC_MEMBER",), health_score=7))
    answer["mesh"]["size"] = 1
    assert find_degraded(answer) == [str(Fault.PUBLIC_FAILED(names="web", since=" 60s ago", cure="start it"))]

    answer = make_hidden(status(peer(name="web"), peer(**DESK), problems=("NO_RELAY desk node-a",)))
    (found,) = find_degraded(answer)
    assert found.startswith("desk and node-a are behind NAT, and no public node is acting as a relay; ")
    assert list(status_faults.list_expected_tunnels(read(NodeStatus, answer))) == [Name("web")]


def test_the_former_name_of_a_hidden_machine_is_no_fault():
    """Its former gossip address was its former overlay address."""
    former = peer(**DESK, public_key="AAAA")
    answer = status(former, refused=(refusal("desk", peer_reason="PEER_OWN_KEY"),))
    assert len(find_degraded(answer)) == 1
    assert find_degraded(make_hidden(answer)) == []


def test_a_dead_tunnel_with_a_hidden_end_is_not_blamed_on_a_port_without_evidence():
    """The hidden end's network may block UDP just as well."""
    silent = peer(**DESK, endpoint=None, state="suspect", since_s=1.0)
    at_public = read(NodeStatus, status(silent))
    at_hidden = read(NodeStatus, make_hidden(status(peer(name="web"), peer(**LAPTOP, relay="web"), silent)))
    assert [*status_faults.list_expected_tunnels(at_public)] == [Name("desk")]
    assert [*status_faults.list_expected_tunnels(at_hidden)] == [Name("web"), Name("laptop"), Name("desk")]

    def find(answer: NodeStatus) -> list[str]:
        proofs = {peer.name: Proof(None, True, False) for peer in answer.peers}
        return [fault.explain().text for fault in status_faults.find_broken_tunnels(answer, proofs, 51820, "open it")]

    assert find(at_public) == [str(Fault.HIDDEN_ALL_SILENT(names="desk", name=Name("node-a"), open_ports="open it"))]
    assert find(at_hidden) == [
        "the tunnel to web is down; to see why, run: sudo wesher why web",
        "no response from laptop through a relay; run `sudo wesher why` with that name",
        "no response from desk through a relay; run `sudo wesher why` with that name",
    ]


def test_a_hidden_member_that_gets_through_shows_that_the_port_is_open():
    answer = read(NodeStatus, status(peer(**DESK), peer(**LAPTOP)))
    (found,) = status_faults.find_broken_tunnels(
        answer, {Name("desk"): Proof(1.0), Name("laptop"): Proof()}, 51820, "open it"
    )
    assert found.explain().text.endswith(
        "although other nodes behind NAT are getting through; run this on the remote node: sudo wesher why node-a"
    )


def test_the_end_that_gets_no_packets_is_named():
    """Members that have failed during the test are not named, because another line does."""
    answer = read(NodeStatus, status(*(peer(name=name) for name in "abcdefh"), peer(name="g", state="suspect")))
    proofs = {
        "a": Proof(1.5),
        "b": Proof(None, True, True),
        "c": Proof(None, False, True),
        "d": Proof(None, False, None),
        "e": Proof(None, True, False),
        "f": Proof(),
        "g": Proof(),
        "h": Proof(None, False, None, Fault.PEER_TOO_MANY()),
    }
    named = {Name(name): proof for name, proof in proofs.items()}
    found = [fault.explain().text for fault in status_faults.find_broken_tunnels(answer, named, 51820, "open it")]
    assert found == [
        "h reports: no tunnel to node-a: more nodes than --max-peers allows; choose a higher NUMBER, then restart "
        "wesher with --max-peers NUMBER",
        str(Fault.NOTHING_ARRIVES_THERE(names="c, d", port=51820)),
        str(Fault.NOTHING_ARRIVES_HERE(names="e", open_ports="open it")),
        str(Fault.NO_TUNNEL_ANSWER(names="f", port=51820, open_ports="open it")),
    ]


@given(st.binary(max_size=255).map(lambda raw: raw.decode("utf-8", "surrogateescape")))
def test_a_hostile_name_cannot_forge_a_finding(name):
    """It is one word without characters that a shell interprets."""
    found = find_degraded(
        status(peer(name=name, state="failed"), refused=(refusal(name, peer_reason="PEER_WEAK_KEY"),))
    )
    for finding in found:
        assert finding.isascii()
        assert finding.isprintable()
    shown = escape_name(name)
    assert all(finding.removeprefix("no tunnel to ").startswith((f"{shown} ", f"{shown}: ")) for finding in found)


@pytest.mark.parametrize(
    "name",
    [
        "x;echo",
        "$(echo)",
        "`echo`",
        "it's $(echo)",
        'a"|echo',
        "*",
        "a>b",
        "é $(echo)",
        "x\udcff'\"\\",
        "\x1b[2J",
        "\x7f\t\na",
    ],
)
def test_a_copied_command_runs_nothing_that_is_in_the_name_of_a_member(name):
    """bash reads the name as one word. Another shell gets a wrong name, but runs nothing else."""
    assert run_copied_command(name, "bash") == ["forget", name]
    assert len(run_copied_command(name, "sh")) == 2


def test_a_name_that_looks_like_an_option_is_not_read_as_one():
    assert run_copied_command("-x", "sh") == ["forget", "--", "-x"]


def run_copied_command(name, shell):
    """Return the arguments of `wesher` if a user copies the command of a finding into `shell`. The finding is about a
    failed member."""
    (finding,) = find_degraded(status(peer(name=name, state="failed")))
    assert finding.isascii()
    assert finding.isprintable()
    command = finding.partition("run: ")[2]
    asked = f"sudo() {{ shift; printf '%s\\0' \"$@\"; }}; {command}"
    output = subprocess.run([shell, "-c", asked], capture_output=True, check=True, cwd="/").stdout
    return output.decode("utf-8", "surrogateescape").split("\0")[:-1]
