"""Turning a feature on breaks nothing that worked, on any kind of host.

    branch ─── peer ──┬── [host] ─── desk, and the containers and virtual machines of its profile
           neighbour ─┘

Before wesher runs, every machine tries to connect to every other. Whatever works then has to work with each feature,
and after it.
"""

from __future__ import annotations

import json
import signal
import socket
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from ipaddress import ip_address, ip_interface, ip_network
from typing import Final, NamedTuple

import pytest

from tests.lab import Lab, until
from tests.lab.guests import connect
from tests.lab.hosts import HOSTS, Machine
from tests.lab.mesh import await_mesh, start, status
from tests.lab.namespaces import Namespaces, inside
from tests.lab.owned_daemons import OWNED, approve
from tests.lab.requirements import needs_lasting_tables
from tests.lab.turns import ON_REQUEST

pytestmark = [pytest.mark.root, needs_lasting_tables, pytest.mark.timeout(600)]

LAN: Final = "192.168.77.0/24"
OFFICE: Final = "192.168.7.0/24"
BRANCH: Final = "192.168.8.0/24"

NEIGHBOUR: Final = Machine(("192.168.77.254/24", "fd77::fe/64", "2a01:4f8:1:2::fe/64"))
DESK: Final = Machine(("192.168.7.20/24",), "192.168.7.1")
BRANCH_SERVER: Final = Machine(("192.168.8.20/24",))

PAYLOAD: Final = bytes(8000)  # several packets of full size


class Connection(NamedTuple):
    """From the machine `client` to an `address` of the machine `server`."""

    client: str
    server: str
    address: str


class Site:
    """The machines of this module's docstring, by name."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.profile = HOSTS[lab.host]
        self.host, self.peer = lab.nodes
        self.machines = {"host": self.host.inside, "peer": self.peer.inside}
        self.addresses = {"host": [self.host.address, self.host.address6, DESK.router], "peer": [self.peer.address]}

        lab.lan.ip("link add router up master lan type veth peer name neighbour")
        self._plug("neighbour", lab.lan, "neighbour", NEIGHBOUR)
        for node, name, machine in ((self.host, "desk", DESK), (self.peer, "branch", BRANCH_SERVER)):
            node.inside.ip(f"link add office up type veth peer name {name}")
            node.inside.ip(f"address add {ip_interface(machine.addresses[0]).network[1]}/24 dev office")
            self._plug(name, node.inside, name, machine)

        for cable, machine in self.profile.behind.items():
            self._plug(cable, lab.lan, f"spare1-{self.profile.cables.index(cable)}", machine)
            (link,) = json.loads(self.host.run("ip", "-json", "link", "show", "dev", cable).stdout)
            if "NOARP" in link["flags"]:
                self.machines[cable].ip(f"link set cable arp off address {link['address']} mtu {link['mtu']}")
            if self.is_routed_by_host(cable):
                self.addresses["host"].append(machine.router)
                self.machines["neighbour"].ip(f"route add {self.addresses[cable][0]} via {self.host.address}")

    def _plug(self, name: str, holder: Namespaces, link: str, machine: Machine) -> None:
        """Make a machine, and move `link` from `holder` into it."""
        made = self.machines[name] = Namespaces("ip link set lo up")
        self._lab.routers.append(made)
        holder.ip(f"link set {link} netns {made.pid}")
        made.ip(f"link set {link} name cable", "link set cable up")
        made.ip(*(f"address add {address} dev cable nodad" for address in machine.addresses))
        if machine.router:
            made.ip(f"route add default via {machine.router} dev cable onlink")
        self.addresses[name] = [address.partition("/")[0] for address in machine.addresses]

    def is_routed_by_host(self, name: str) -> bool:
        router = DESK.router if name == "desk" else self.profile.behind.get(name, NEIGHBOUR).router
        return bool(router) and ip_address(router) not in ip_network(LAN)

    def list_connections(self) -> Iterator[Connection]:
        """Yield all connections but those into the subnets that the peer is going to advertise or accept."""
        for client in self.machines.keys() - {"branch"}:
            for server in self.machines.keys() - {"branch"}:
                for address in self.addresses[server]:
                    if client != "peer" or ip_address(address) not in ip_network(OFFICE):
                        yield Connection(client, server, address)

    def works(self, connection: Connection) -> bool:
        """Return whether the connection can be opened, and carries data both ways."""
        with inside(self.machines[connection.server]):
            listener = socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
        listener.settimeout(3)
        target = connection.address, listener.getsockname()[1]

        with listener, inside(self.machines[connection.client]), suppress(OSError):
            with socket.create_connection(target, 3) as client, listener.accept()[0] as server:
                server.settimeout(3)
                for sender, receiver in ((client, server), (server, client)):
                    sender.sendall(PAYLOAD)
                    with receiver.makefile("rb") as stream:
                        assert stream.read(len(PAYLOAD)) == PAYLOAD
            return True
        return False

    def select_working(self, connections: Collection[Connection]) -> set[Connection]:
        with ThreadPoolExecutor(64) as pool:
            results = pool.map(self.works, connections)
            return {connection for connection, works in zip(connections, results, strict=True) if works}

    def assert_all_work(self, connections: Collection[Connection], when: str) -> None:
        missing = set(connections)

        def try_again() -> bool:
            missing.difference_update(self.select_working(missing))
            return not missing

        with suppress(AssertionError):
            until(try_again, 10, when)
        assert not missing, f"{when}: {sorted(missing)}"

    @contextmanager
    def run_host(self, *options: str) -> Iterator[None]:
        daemon = start(self.host, "--join", self.peer.address, *options)
        until(lambda: status(self.host), 10, "the host is up")
        yield
        daemon.signal(signal.SIGTERM)
        daemon.wait(20)


@pytest.mark.parametrize(
    "profile",
    [
        pytest.param(name, marks=[pytest.mark.hosts(name), *([] if name in ON_REQUEST else [pytest.mark.nightly])])
        for name in HOSTS
    ],
)
def test_the_hosts_own_traffic_works_with_each_feature_and_after_it(
    make_lab: Callable[[int], Lab], profile: str
) -> None:
    lab = make_lab(2)
    site = Site(lab)
    host, peer = site.host, site.peer
    own_traffic = site.select_working(list(site.list_connections()))
    for name in ("desk", *HOSTS[profile].behind):
        assert any(used.client == name != used.server for used in own_traffic), f"{name} reaches nothing"

    peer.wesher("gateway", "--routes", BRANCH)
    peers_daemon = start(peer, "--join", host.address, "--routes", BRANCH, "--accept-routes", OFFICE)
    with site.run_host():
        await_mesh(lab.nodes)
        hosts_address, peers_address = (status(node)["node"]["overlay_addr"] for node in (host, peer))
        in_mesh = {
            Connection("host", "host", hosts_address),
            Connection("host", "peer", peers_address),
            Connection("peer", "host", hosts_address),
        }
        site.assert_all_work(own_traffic | in_mesh, "as a plain node")

    features = {  # each with a connection that shows it at work
        ("--routes", OFFICE): Connection("peer", "desk", "192.168.7.20"),
        ("--forward-from", OFFICE): Connection("desk", "peer", peers_address),
        ("--accept-routes", BRANCH): Connection("host", "branch", "192.168.8.20"),
    }
    for options, new_connection in features.items():
        with site.run_host(*options):
            if options[0] in ("--routes", "--forward-from"):
                host.wesher("gateway", *options)
                watcher = host.start("gateway", "--watch")
                until(lambda: "wesher-guard/gateway" in host.run("nft", "list", "tables").stdout, 10, "it is watching")
            site.assert_all_work({new_connection, *in_mesh}, f"the mesh with {options[0]}")
            site.assert_all_work(own_traffic, f"with {options[0]}")

            if options[0] in ("--routes", "--forward-from"):
                watcher.kill()
                host.wesher("gateway", "--remove")
        site.assert_all_work(own_traffic, f"after {options[0]}")

    # What the host itself sends or routes to an accepted subnet belongs in the tunnel, even if that is its LAN.
    tunnelled = set()
    for connection in own_traffic:
        is_for_lan = connection.server != "host" and ip_address(connection.address) in ip_network(LAN)
        if is_for_lan and (connection.client == "host" or site.is_routed_by_host(connection.client)):
            tunnelled.add(connection)
    with site.run_host("--accept-routes", LAN):
        site.assert_all_work(in_mesh, "the mesh with the LAN accepted")
        site.assert_all_work(own_traffic - tunnelled, "with the LAN accepted")

    with site.run_host():
        phone = lab.add_node()
        site.machines["phone"] = phone.inside
        endpoint = f"[{host.address}]" if ":" in host.address else host.address
        connect(phone, host.wesher("guest", "add", "phone", "--endpoint", endpoint).stdout)
        host.start("gateway", "--watch")
        site.assert_all_work({Connection("phone", "peer", peers_address), *in_mesh}, "the mesh with a guest")
        site.assert_all_work(own_traffic, "with a guest")

    peers_daemon.signal(signal.SIGTERM)
    peers_daemon.wait(20)
    start(peer, *OWNED, "--join", host.address)
    with site.run_host(*OWNED, "--allow", peer.name):
        approve(host, host, peer)
        site.assert_all_work(in_mesh, "the mesh with --allow")
        site.assert_all_work(own_traffic, "with --allow")
    site.assert_all_work(own_traffic, "after --allow")
