"""`wesher guest add` and `remove` respect what the administrator has added to the guests' file."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable

import pytest

from tests.lab import Lab, until
from tests.lab.mesh import start, status
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.options import GUESTS_FILE

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain")]

KEY, PRESHARED_KEY = (b64encode(bytes([number]) * 32).decode() for number in (1, 2))
PEER = f"\n[Peer]\nPublicKey = {KEY}\nPresharedKey = {PRESHARED_KEY} # mine\nAllowedIPs = 10.99.0.2/32, 10.98.0.0/24\n"


def test_a_peer_keeps_its_preshared_key_and_its_networks(make_lab: Callable[[int], Lab]) -> None:
    (hub,) = make_lab(1).nodes
    start(hub, "--overlay-net", "10.70.0.0/16")
    until(lambda: status(hub), 10, "the hub is up")
    hub.wesher("guest", "add", "laptop", "--endpoint", "hub.example.org")
    hub.write(GUESTS_FILE, hub.read(GUESTS_FILE) + PEER.encode(), 0o600)

    for words in (("add", "phone", "--endpoint", "hub.example.org"), ("remove", "laptop")):
        hub.wesher("guest", *words)
        _, *lines = hub.run("wg", "show", GUESTS_INTERFACE, "dump").stdout.splitlines()
        peers = {key: (secret, set(nets.split(","))) for key, secret, _, nets, *_ in map(str.split, lines)}
        assert peers[KEY] == (PRESHARED_KEY, {"10.99.0.2/32", "10.98.0.0/24"})
    assert len(peers) == 2
