"""`wesher-owner apply` restarts many real nodes in a turn, while a laptop falls asleep."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import Layers, Way
from tests.deploy.test_owner import Site, open_sites
from tests.lab import bound, until
from tests.lab.datagrams import open_socket

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

SERVERS: Final = tuple(f"app{number:02}" for number in range(20))
PORT: Final = 8080
RULES: Final = f'["app*"]\nallow = ["app*:{PORT}"]\n["mac*"]\nallow = []\n'


@pytest.fixture
def site(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Site]:
    """Return a mesh of the servers and `mac`, to which the owner no longer logs in."""
    with open_sites(factory, releases, layers) as make_site:
        site = make_site([*SERVERS, "mac"], [])
        site.laptop.run_ok("sh", "-ec", "ssh-keygen -qt ed25519 -N '' -f ~/owner; cat >~/mesh.toml", stdin=RULES)
        run_owner(site, f"init --yes {' '.join(site.servers)}")
        site.laptop.run_ok("sed", "-i", 's/^ssh = "mac"/ssh = false/', "/root/mesh.toml")
        run_owner(site, "trust --yes")
        yield site


def run_owner(site: Site, words: str) -> str:
    done = site.laptop.run("sh", "-ec", f"cd; wesher-owner --key owner {words} 2>&1", seconds=bound(600))
    print(done.out)
    assert done.status == 0
    return done.out


def has_setting(server: Machine, text: str) -> bool:
    return text in (server.written_files / "etc/default/wesher").read_text()


@contextmanager
def keeping_connections(servers: Sequence[Machine]) -> Iterator[None]:
    """Connect each server to the next, and check afterwards that all of those connections still carry data."""
    with ExitStack() as stack:
        connections = []
        for source, target in pairwise([*servers, servers[0]]):
            listener = stack.enter_context(open_socket(target.pid, kind=socket.SOCK_STREAM))
            listener.bind(("", PORT))
            listener.listen()
            client = stack.enter_context(open_socket(source.pid, kind=socket.SOCK_STREAM))
            client.settimeout(bound(10))
            client.connect((status(target)["node"]["overlay_addr"], PORT))
            accepted = stack.enter_context(listener.accept()[0])
            accepted.settimeout(bound(10))
            connections.append((client, accepted))

        yield

        for client, accepted in connections:
            client.sendall(b"x")
            assert accepted.recv(1) == b"x"


def test_a_closed_lid_neither_stops_a_rollout_to_20_nodes_nor_costs_them_a_packet(site: Site) -> None:
    servers = [site.servers[name] for name in SERVERS]
    site.laptop.run_ok("sed", "-i", f's/:{PORT}"]/:{PORT}+9090"]\\nmax-peers = 900/', "/root/mesh.toml")

    with keeping_connections(servers), site.losing_no_packet(*SERVERS), ThreadPoolExecutor() as pool:
        rollout = pool.submit(run_owner, site, "apply --yes")
        # By now, a node of the second turn has seen the laptop answer, and will miss it after its restart.
        until(lambda: has_setting(servers[1], "9090") or rollout.done(), 120, "the second turn has begun")
        site.lan.lan.ip("link set mac down")
        output = rollout.result()

    assert any("warning" in line and "mac" in line for line in output.splitlines())
    assert all(has_setting(server, "9090") for server in servers)
