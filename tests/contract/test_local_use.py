"""How the use of the local network begins and ends, in the real kernel."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from ipaddress import ip_network

import pytest

from tests.contract.subnet_scene import TCP, UDP, Scene, scene
from tests.lab import until
from wesher.common.output.messages import CommandError
from wesher.launcher.routing import local_use
from wesher.launcher.routing.local_use import begin_use, end_use, list_parts_in_use

__all__ = ["scene"]

pytestmark = pytest.mark.root


@pytest.fixture
def watchers(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """Start the node, and yield the pids of the processes that `begin_use` leaves behind. All must end in the end."""
    pids: list[int] = []
    real_fork = os.fork

    def fork() -> int:
        pids.append(real_fork())
        return pids[-1]

    scene.start()
    monkeypatch.setattr(os, "fork", fork)
    yield pids
    end_use()
    for pid in pids:
        until(lambda: os.waitpid(pid, os.WNOHANG)[0], 10, "the process has exited")  # noqa: B023


def find_receivers(scene: Scene, source: str = "", device: str = "") -> set[str]:
    return scene.find_receivers(scene.open(scene.host, UDP, source, device=device), 53)


def test_it_survives_a_flush_and_leaves_a_split_domains_queries_in_the_tunnel(
    scene: Scene, watchers: list[int]
) -> None:
    """systemd-resolved ties those to the mesh's interface, and the guests' DNS server to the overlay address."""
    assert begin_use([scene.subnet], 600) == ["lan"]
    scene.run("nft flush ruleset")
    assert scene.is_answered(scene.host, scene.server, TCP, server=scene.neighbour)
    assert find_receivers(scene) == {"neighbour"}
    assert find_receivers(scene, device="wg0") == find_receivers(scene, scene.overlay_address) == {"office"}

    assert end_use() == [scene.subnet]
    assert find_receivers(scene) == {"office"}


def test_a_stopped_node_keeps_the_queries_that_are_tied_to_the_placeholder(scene: Scene, watchers: list[int]) -> None:
    """The kernel forgets that tie if the firewall has the packet routed again."""
    scene.stop()
    scene.host.ip("link add holder type veth peer name far", "link set far up", "link set holder up arp off")
    begin_use([scene.subnet], 600)
    assert scene.find_receivers(scene.open_as_resolved("holder"), 53) == set()


def test_an_address_behind_the_local_router_can_be_used(scene: Scene, watchers: list[int]) -> None:
    scene.host.ip("link delete lan")
    with pytest.raises(CommandError, match="not on a network of this host"):
        begin_use([scene.subnet], 600)
    assert begin_use([ip_network(scene.server)], 600) == ["wan"]
    assert scene.is_answered(scene.host, scene.server, TCP, server=scene.router)


@pytest.mark.parametrize("event", ["time", "carrier", "other router", "other numbers", "signal", "suspend"])
def test_it_ends_by_itself(scene: Scene, watchers: list[int], monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    if event == "suspend":  # the monotonic clock stands still during one
        monkeypatch.setattr(local_use, "monotonic", lambda: 0.0)
    assert scene.is_answered(scene.neighbour, scene.lan_address, TCP)
    begin_use([ip_network(scene.server)], 1 if event == "time" else 600)

    if event == "carrier":
        scene.neighbour.ip("link set eth0 down", "link set eth0 up")
    elif event == "other router":
        scene.host.ip(f"neighbour replace {scene.server} dev lan lladdr 02:00:00:00:00:09 nud stale")
    elif event == "other numbers":
        scene.host.ip(f"address add {scene.subnet[78]}/{scene.subnet.prefixlen - 1} dev lan")
        scene.host.ip(f"address delete {scene.lan_address}/{scene.subnet.prefixlen} dev lan")
    elif event == "signal":
        os.kill(watchers[0], signal.SIGTERM)

    until(lambda: not list_parts_in_use(), 10, "it has ended")
    assert find_receivers(scene) == {"office"}
    until(lambda: not re.search("wesher-local", scene.run("nft list tables")), 10, "its table is gone")


def test_the_next_use_replaces_it_and_outlasts_its_process(scene: Scene, watchers: list[int]) -> None:
    begin_use([scene.subnet], 600)
    begin_use([ip_network(scene.server)], 600)
    until(lambda: os.waitpid(watchers[0], os.WNOHANG)[0], 10, "the first process has exited")
    del watchers[0]
    assert list_parts_in_use() == [ip_network(scene.server)]
    assert scene.is_answered(scene.host, scene.server, TCP, server=scene.neighbour)


def test_the_packets_are_dropped_once_its_process_is_killed(scene: Scene, watchers: list[int]) -> None:
    begin_use([scene.subnet], 600)
    os.kill(watchers[0], signal.SIGKILL)
    os.waitpid(watchers.pop(), 0)
    assert scene.find_receivers(scene.open(scene.host, UDP), 514) == set()
