"""A node whose address is translated, and which announces the one that the user gives.

WireGuard learns the real endpoint of the node from its packets. wesher replaces this endpoint only if gossip announces
another address.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial

import pytest

from tests.lab import Cloud, Lab, Node, bound, make_public, until
from tests.lab.layouts import Layout
from tests.lab.mesh import INTERFACE, await_mesh, held_names, managed_names, public_key, start, states, status
from tests.lab.split_layout import Split, start_agent

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def translate_first(lab: Lab) -> Cloud:
    """Put the first machine into a cloud, and make the others public."""
    for node in lab.nodes[1:]:
        make_public(node)
    return Cloud(lab, lab.nodes[:1])


def endpoint(node: Node, of: Node) -> str | None:
    """Return the endpoint that the node's WireGuard has for a peer."""
    lines = node.run("wg", "show", INTERFACE, "endpoints").stdout.splitlines()
    return dict(line.split("\t") for line in lines).get(public_key(of))


def allowed_ips(node: Node, of: Node) -> str | None:
    """Return the addresses that the node's WireGuard accepts from a peer."""
    lines = node.run("wg", "show", INTERFACE, "allowed-ips").stdout.splitlines()
    return dict(line.split("\t") for line in lines).get(public_key(of))


def is_alive(node: Node, other: Node) -> bool:
    return states(node).get(other.name) == "alive"


def are_probes_answered(node: Node) -> bool:
    """Return whether the node has measured a round-trip time to each of its peers."""
    return all(peer["rtt_ms"] for peer in status(node)["peers"])


def test_a_translated_node_is_a_normal_member_with_the_address_that_the_user_gives(
    make_lab: Callable[[int], Lab], layout: Layout
) -> None:
    """The other nodes join it, and all ping each other by name. No member is suspected, also after a restart."""
    lab = make_lab(3)
    translated, *others = nodes = lab.nodes
    translate_first(lab)
    options = ("--advertise-addr", translated.address, "--log-level", "debug")
    running = [layout.start(translated, *options)]
    running += [layout.start(node, "--join", translated.address, "--log-level", "debug") for node in others]
    await_mesh(nodes)
    assert status(translated)["node"]["gossip_addr"] == f"{translated.address}:7946"

    running[0].signal(signal.SIGTERM)
    assert running[0].wait(bound(15)) == 0
    running[0] = layout.start(translated, *options)
    await_mesh(nodes)

    for node in others:
        probed = [peer["rtt_ms"] for peer in status(node)["peers"] if peer["name"] == translated.name]
        until(partial(is_alive, node, translated), 5, f"{node.name} has it")
        assert probed
    until(partial(are_probes_answered, translated), 20, "its own probes are answered")
    for node in others:
        until(partial(are_probes_answered, node), 20, f"{node.name}'s probes are")
    assert not any("does not answer" in daemon.stderr_text() for daemon in running)


def test_the_keepalive_announces_a_changed_translation_to_the_others(
    make_lab: Callable[[int], Lab],
) -> None:
    """No program sends packets through the tunnel. So after each change, the others learn the new address from the
    keepalive."""
    lab = make_lab(2)
    translated, other = nodes = lab.nodes
    cloud = translate_first(lab)
    cloud.move_tunnels(translated, "52.0.9.1")
    start(other)
    start(translated, "--advertise-addr", translated.address, "--keepalive", "1", "--join", other.address)
    await_mesh(nodes)
    for address in ("52.0.9.2", "52.0.9.3"):
        cloud.move_tunnels(translated, address)
        until(lambda a=address: endpoint(other, translated) == f"{a}:51820", 10, f"it is found at {address}")
    until(lambda: other.ping(translated.name), 5, "the tunnel works")


def replace_agent(split: Split, node: Node, member: Node) -> None:
    """Stop the node's agent and start another. Wait until it has found `member`, and has no problems."""
    split.agent.signal(signal.SIGTERM)
    assert split.agent.wait(bound(15)) == 0
    start_agent(node)
    until(lambda: is_alive(node, member), 20, "another agent has found the mesh")
    until(lambda: not status(node)["problems"], 10, "its peers are active")


def test_wesher_does_not_overwrite_an_endpoint_that_wireguard_has_learned(
    make_lab: Callable[[int], Lab], layout: Layout
) -> None:
    """Many events make wesher look at its peers: joins, leaves, new keys, regular checks, repairs, reloads and a new
    agent.

    The cloud accepts packets only at the learned endpoint, and the translated node sends none. So a lost endpoint would
    stay lost.
    """
    lab = make_lab(4)
    translated, watcher, mover, late = lab.nodes
    cloud = translate_first(lab)
    cloud.move_tunnels(translated, "52.0.9.1")
    running = layout.start(watcher)
    start(translated, "--advertise-addr", translated.address, "--join", watcher.address)
    second = start(mover, "--join", watcher.address)
    until(partial(is_alive, watcher, translated), 10, "all are there")
    until(partial(is_alive, translated, mover), 10, "all are there")

    def found_at(address: str) -> bool:
        return (
            translated.ping(managed_names(translated)[watcher.name])
            and endpoint(watcher, translated) == f"{address}:51820"
        )

    def assert_kept() -> None:
        assert endpoint(watcher, translated) == "52.0.9.2:51820"

    until(partial(found_at, "52.0.9.1"), 20, "it is found where its packets come from")
    cloud.move_tunnels(translated, "52.0.9.2")
    until(partial(found_at, "52.0.9.2"), 20, "and found again when that changes")

    third = start(late, "--join", watcher.address)
    until(lambda: late.name in managed_names(watcher), 10, "a node joins")
    assert_kept()

    third.signal(signal.SIGTERM)
    until(lambda: late.name in held_names(watcher), 15, "it leaves")
    assert_kept()

    key = public_key(mover)
    second.kill()
    start(mover, "--join", watcher.address)
    until(lambda: endpoint(watcher, mover) is not None and public_key(mover) != key, 20, "a node has a new key")
    assert_kept()

    running.signal(signal.SIGHUP)
    watcher.run("wg", "set", INTERFACE, "peer", public_key(translated), "allowed-ips", "")
    overlay = managed_names(watcher)[translated.name]
    until(lambda: allowed_ips(watcher, translated) == f"{overlay}/32", 40, "the regular check repairs the peer")
    assert_kept()

    if isinstance(running, Split):
        replace_agent(running, watcher, translated)
        assert_kept()
    assert watcher.ping(overlay, timeout=3)


@pytest.mark.hosts("clouds", because="both servers have the same private address")
def test_a_server_finds_a_contact_in_another_cloud_that_starts_later(make_lab: Callable[[int], Lab]) -> None:
    """At its start, the server has nobody to ask for its public address."""
    first, later = nodes = make_lab(2).nodes
    running = start(first, "--join", later.address)
    until(lambda: "could not join" in running.stderr_text(), 10, "the contact does not answer")
    start(later)
    await_mesh(nodes)
