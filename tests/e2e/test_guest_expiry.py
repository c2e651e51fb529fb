"""A guest's access ends on time, by the firewall of the node that serves it. tests/vm repeats this on Linux 6.1."""

from __future__ import annotations

import json
import socket
import time
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

from tests.e2e.test_guests import overlay_address
from tests.e2e.test_served_guests import ANNA, BOB, SERVE, Scene, ask, hub, receive_source, send, served, tell
from tests.lab import Node, until, wesher_command
from tests.lab.datagrams import open_socket
from tests.lab.faults import expect_cause
from tests.lab.guests import LINK, look_up
from wesher.common.rpc.protocol import GetFacts, ServeGuests
from wesher.common.wording.faults import Fault

__all__ = ["hub", "served"]

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def serve_anna_until(expires_at: float) -> ServeGuests:
    return replace(SERVE, guests=(replace(ANNA, expires_at=int(expires_at)), BOB))


def probe_both_ways(client: socket.socket, server: socket.socket, address: str) -> tuple[bool, bool]:
    """Return whether a datagram from the guest arrives, and whether one for it does."""
    client.sendto(b"x", (address, server.getsockname()[1]))
    has_arrived = receive_source(server) is not None
    with suppress(PermissionError):  # the hub's firewall refuses its own host's packets at once
        server.sendto(b"x", (str(ANNA.address), client.getsockname()[1]))
    return has_arrived, receive_source(client) is not None


def assert_only_first_guest_has_expired(hub: Node) -> None:
    """Check both the facts that an owner gets, and the output of `wesher status`."""
    assert [guest.is_expired for guest in ask(hub, GetFacts()).guests] == [True, False]
    guests = json.loads(hub.wesher("status", "--json").stdout)["guests"]
    assert [guest["expired"] for guest in guests] == [True, False]


@pytest.mark.cures("GUEST_EXPIRED")
def test_open_connections_stop_by_themselves_and_stay_stopped_until_access_is_extended(served: Scene) -> None:
    hub = served.hub
    database = served.database
    anna = served.anna
    target = overlay_address(database)
    tell(hub, serve_anna_until(time.time() + 3600))
    served.connect(anna, 2)
    served.connect(served.bob, 3)
    assert look_up(anna, f"{database.name}.mesh") == target

    with ExitStack() as stack:
        flows = []
        for node in (database, hub):
            client = stack.enter_context(open_socket(anna.inside.pid))
            server = stack.enter_context(open_socket(node.inside.pid))
            server.bind((overlay_address(node), 0))
            flows.append((client, server, overlay_address(node)))

        started_at = time.time()
        tell(hub, serve_anna_until(started_at + 3601))
        expires_at = int(time.time() + 3 * (time.time() - started_at) + 3)  # enough for another request like that
        tell(hub, serve_anna_until(expires_at))
        assert [probe_both_ways(*flow) for flow in flows] == [(True, True)] * 2
        time.sleep(max(0, expires_at - time.time()))
        assert [probe_both_ways(*flow) for flow in flows] == [(False, False)] * 2

    assert look_up(anna, f"{database.name}.mesh") is None
    assert send(served.bob, database, target) == str(BOB.address)
    assert_only_first_guest_has_expired(hub)
    assert "expired" in hub.wesher("guest", "list").stdout
    steps = hub.wesher("why", "anna", check=False).stdout  # after 20 s, it rightly misses the watcher too
    assert expect_cause(Fault.GUEST_EXPIRED, name="anna").is_in(steps)

    hub.run("nft", "flush", "ruleset")
    assert send(anna, database, target) is None
    hub.start("gateway", "--watch")
    until(lambda: send(served.bob, database, target), 20, "the watcher has restored the table")
    assert send(anna, database, target) is None

    tell(hub, serve_anna_until(time.time() + 3600))
    until(lambda: send(anna, database, target), 20, "the device works again, unchanged")


def test_the_expiry_outlives_the_link_and_the_firewall(served: Scene) -> None:
    """Only the link's file survives a reboot."""
    hub, database, anna = served.hub, served.database, served.anna
    target = overlay_address(database)
    guests = (replace(ANNA, expires_at=int(time.time()) - 1), replace(BOB, expires_at=int(time.time()) + 3600))
    tell(hub, replace(SERVE, guests=guests))
    hub.run("sh", "-ec", f"wg-quick down {LINK}; nft flush ruleset; rm -r /run/wesher.gateway")
    hub.run("env", f"WG_QUICK_USERSPACE_IMPLEMENTATION={wesher_command()}", "wg-quick", "up", LINK)

    served.connect(served.bob, 3)
    served.switch_on(anna, 2)
    assert not anna.ping(target)
    until(lambda: ask(hub, GetFacts()).guests[0].last_handshake_s is not None, 20, "its handshake succeeds")
    assert send(anna, database, target) is None
