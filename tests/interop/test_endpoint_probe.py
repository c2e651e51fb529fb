"""`wesher check` asks a contact some questions before a start. A Go peer answers them like a wesher node, reports no
event, and does not complain."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.interop.local_cluster import LocalCluster, at
from tests.interop.our_peers import KEY, OTHER_KEY
from wesher.admin.diagnosis.probes import EndpointProbe, EndpointResult, OwnPort, ProbeSettings, compute_packet_size
from wesher.common.wire.endpoint import Endpoint

pytestmark = pytest.mark.go

HERE = ip_address("127.0.0.1")
"""The address that the kernel chooses for packets to any other address of 127.0.0.0/8."""


def probe_endpoint(contact: Endpoint, key: bytes = KEY) -> EndpointResult:
    """Return the result of all questions for a start at 127.0.0.1 with the same port."""
    probe = ProbeSettings((key,), HERE, HERE, contact.port, wireguard_port=9, overlay_mtu=1420)
    with OwnPort(HERE, contact.port, "", (key,)) as own_port:
        (reached,) = EndpointProbe(probe, own_port).probe_endpoints([contact])
    return reached


@pytest.mark.parametrize("kind", ["go", "ours"])
def test_a_contact_with_the_same_key_answers_all_questions_of_a_check(cluster: LocalCluster, kind: str) -> None:
    """It answers over a stream, to the sender's port, to the port that the question names, and with a large packet."""
    peer = cluster.start_go(kind) if kind == "go" else cluster.start_ours(kind)
    reached = probe_endpoint(at(peer))
    assert (reached.tcp_errno, reached.has_cluster_key, reached.is_udp_answered, reached.is_own_port_reached) == (
        0,
        True,
        True,
        True,
    )
    assert reached.max_packet_bytes == compute_packet_size(1420, 4) == 1480
    assert {kind} == (peer.members().keys() if kind == "go" else peer.live())


@pytest.mark.parametrize("kind", ["go", "ours"])
def test_a_check_distinguishes_a_contact_with_another_key_from_a_firewall(cluster: LocalCluster, kind: str) -> None:
    """The TCP connection works, but the answer cannot be read. The check then sends no datagrams."""
    peer = cluster.start_go(kind) if kind == "go" else cluster.start_ours(kind)
    if kind == "go":
        cluster.peers.expect("failed to receive:")
    reached = probe_endpoint(at(peer), OTHER_KEY)
    assert (reached.tcp_errno, reached.has_cluster_key, reached.is_udp_answered, reached.is_own_port_reached) == (
        0,
        False,
        None,
        None,
    )
