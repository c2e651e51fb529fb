"""A program that connects to a new node at the very moment that its name resolves."""

from __future__ import annotations

import socket
import time

from tests.lab import Lab, Node, Router, bound
from tests.lab.mesh import latest_handshake, managed_names, public_key, start
from tests.lab.namespaces import inside

PORT = 8080
POLL_INTERVAL_S = 0.005  # `until` slows down as it waits, and would miss the moment


def connect_to_new_hidden_node(lab: Lab, server: Node) -> Node:
    """Add a node behind a router, and assert that `server` can connect to it at the first attempt."""
    node = lab.add_node()
    Router(lab, [node])
    with inside(node.inside):
        listener = socket.create_server(("", PORT))
    with listener, inside(server.inside):
        start(node, "--join", server.address)
        deadline = time.monotonic() + bound(20)
        while (address := managed_names(server).get(node.name)) is None:
            assert time.monotonic() < deadline, f"{node.name} never got a name"
            time.sleep(POLL_INTERVAL_S)
        named_at = time.time()
        socket.create_connection((address, PORT), bound(2)).close()
    # wireguard-go would have made the connection wait for the handshake.
    assert 0 < latest_handshake(server, public_key(node)) <= named_at
    return node
