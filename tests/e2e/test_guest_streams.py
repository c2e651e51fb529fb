"""A hub's access rules also end what its own services and subnets are sending to a guest."""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress

import pytest

from tests.lab import Lab, Node, make_public, until
from tests.lab.guests import connect, look_up
from tests.lab.mesh import overlay_addresses, start, status
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import start_approved
from tests.lab.requirements import needs_lasting_tables

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks"), needs_lasting_tables]

OFFICE, CAMERA = "192.168.7.0/24", "192.168.7.50"


def open_stream(stack: ExitStack, guest: Node, server: Node, address: str, port: int) -> Callable[[], bool]:
    """Have `guest` send one datagram to `server`. Return a function that tells whether another answer arrives."""
    with inside(server.inside):
        source = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    with inside(guest.inside):
        viewer = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
    source.settimeout(5)
    viewer.settimeout(1)
    source.bind((address, port))
    viewer.sendto(b"play", (address, port))
    _, destination = source.recvfrom(4)

    def is_flowing() -> bool:
        with suppress(PermissionError, TimeoutError):  # the first is how a firewall's drop is reported
            source.sendto(b"x", destination)
            return viewer.recv(1) == b"x"
        return False

    return is_flowing


def test_a_stream_to_a_guest_ends_with_its_rule(make_lab: Callable[[int], Lab]) -> None:
    """The rules don't apply to pings, names or the exit."""
    hub, laptop, camera, website = make_lab(4).nodes
    for node in (hub, laptop, website):
        make_public(node)
    camera.inside.ip(f"link add name lan type veth peer name lan netns {hub.inside.pid}", "link set dev lan up")
    camera.inside.ip(f"address add {CAMERA}/24 dev lan")
    hub.inside.ip("address add 192.168.7.1/24 dev lan", "link set dev lan up")
    hub.run("sh", "-c", f"echo WESHER_ROUTES={OFFICE} >>/etc/default/wesher")
    daemon = start(hub)
    until(lambda: status(hub), 10, "the hub is up, without an owner yet")
    added = hub.wesher("guest", "add", "laptop", "--exit", "--endpoint", hub.address)

    def set_rules(rules: str) -> None:
        nonlocal daemon
        daemon.signal(signal.SIGTERM)
        daemon.wait(20)
        daemon = start_approved(hub, "--allow", rules)
        hub.wesher("gateway")

    set_rules("laptop:5000-5001")
    connect(laptop, added.stdout)
    (own_address,) = overlay_addresses(hub)
    until(lambda: laptop.ping(own_address), 5, "the laptop reaches its hub")

    with ExitStack() as stack:
        servers = ((hub, own_address), (camera, CAMERA), (website, website.address))
        streams = [open_stream(stack, laptop, *server, port) for server in servers for port in (5000, 5001)]
        assert all(is_flowing() for is_flowing in streams)
        set_rules("laptop:5000")
        assert [is_flowing() for is_flowing in streams] == [True, False, True, False, True, True]
    assert laptop.ping(own_address)
    assert look_up(laptop, f"{hub.name}.mesh") == own_address
