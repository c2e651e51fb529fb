"""The machines of one guide on the lab's Internet, and which of them should be able to talk."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import permutations, product
from typing import Final, TypeVar

from tests.deploy.machine import MachineFactory
from tests.lab import Lab, Node, Router, make_public, until
from tests.lab.resolver import Resolver
from tests.matrix.capture import Capture
from tests.matrix.computer import Bench, Computer
from tests.matrix.image import SUITE, Image
from tests.matrix.sites import Home, Site
from tests.matrix.traffic import ECHO_PORTS, Flow, Traffic

Layout = Mapping[tuple[str, ...], Callable[[Lab, Resolver], Site]]
"""The names of the machines that share a site, and the kind of that site."""

FIRST_NUMBER: Final = 101
"""The lab numbers its own nodes from 1."""

WEBSITE: Final = "www.example.org"
BEHIND_THE_EXIT: Final = ("169.254.169.254", "172.20.0.5", "100.100.100.200")
"""What a cloud server can reach and its guests must not: the metadata service, a private and a CGNAT address."""

T = TypeVar("T")


@contextmanager
def make_world(image: Image, layout: Layout) -> Iterator[World]:
    """Boot the machines of `layout`. They disappear after the block."""
    with ExitStack() as stack:
        factory = stack.enter_context(MachineFactory(SUITE))
        lab = stack.enter_context(Lab(0))
        # A machine dies with the thread that booted it, so these threads must last as long as the world.
        threads = stack.enter_context(ThreadPoolExecutor(sum(map(len, layout))))
        traffic = Traffic()
        stack.callback(traffic.close)
        world = World(Bench(factory, image, lab, traffic), threads, layout)
        stack.callback(world.on_each_running, Computer.cut_power)
        world.on_each(Computer.boot)
        yield world


class World:
    """Computers at their sites, with probes between them and a capture on their cables."""

    def __init__(self, bench: Bench, threads: ThreadPoolExecutor, layout: Layout) -> None:
        self._lab = bench.lab
        self._threads = threads
        self.traffic = bench.traffic

        self.capture = Capture(bench.lab)
        resolver = Resolver(bench.lab)
        self.traffic.watch(self.capture.socket, self.capture.receive)
        self.traffic.watch(resolver.socket, resolver.serve)
        self.public_names = resolver.records

        self.computers: dict[str, Computer] = {}
        self.guests: dict[str, Node] = {}
        self.sites: dict[str, Site] = {}
        self.overlay_addresses: dict[str, str] = {}
        self.direct_pair: tuple[str, str] | None = None
        """Two computers behind different routers, whose tunnel must not need the relay."""
        self.token = ""
        self.instances: list[Computer] = []
        """The computers that have admitted themselves with `token`."""

        for names, make_site in layout.items():
            site = make_site(bench.lab, resolver)
            for name in names:
                number = FIRST_NUMBER + len(self.computers)
                self.computers[name] = Computer(bench, name, number, site.connect(name, number))
                self.sites[name] = site

    @property
    def first(self) -> Computer:
        """The computer that has started the mesh, and has the owner's key if there is one."""
        return next(iter(self.computers.values()))

    def on_each(self, action: Callable[[Computer], T]) -> dict[str, T]:
        """Call `action` with all computers at once, and return the results by name."""
        return self._call(action, list(self.computers.values()))

    def on_each_running(self, action: Callable[[Computer], T]) -> dict[str, T]:
        """Like `on_each`, without the computers that are off."""
        return self._call(action, [computer for computer in self.computers.values() if computer.is_on])

    def _call(self, action: Callable[[Computer], T], computers: list[Computer]) -> dict[str, T]:
        calls = {computer.name: self._threads.submit(action, computer) for computer in computers}
        for call in calls.values():
            call.exception()  # let all of them finish before one raises
        return {name: call.result() for name, call in calls.items()}

    def get_contact(self, name: str) -> str | None:
        """Return the address or DNS name at which a computer accepts connections from the Internet, if it does."""
        return self.sites[name].get_contact(name)

    def expect_mesh(self, only_ports: Mapping[tuple[str, str], int] | None = None) -> None:
        """From now on, every computer must reach every other one, and only through a tunnel. For a source and a target
        in `only_ports`, no probe may arrive at any other port. Probes for a computer's own address stay on it."""
        for name, computer in self.computers.items():
            status = json.loads(computer.machine.run_ok("wesher", "status", "--json"))
            address = self.overlay_addresses[name] = status["node"]["overlay_addr"]
            self.capture.protect(name, computer.port, address)
            self.traffic.escapes.append(Flow(name, name, address))
        for source, target in permutations(self.computers, 2):
            self._await_name(self.computers[source], target)
            flow = Flow(source, target, self.overlay_addresses[target])
            if only_ports and (source, target) in only_ports:
                flow = replace(flow, port=only_ports[source, target])
                self.traffic.forbidden += [replace(flow, port=port) for port in ECHO_PORTS if port != flow.port]
            self.traffic.flows.append(flow)
            self.capture.protect(source, self.computers[source].port, self.overlay_addresses[target])

    @contextmanager
    def expect_newcomer(self, computer: Computer) -> Iterator[None]:
        """Let a computer with a blank disk join in the block. Its probes and leaks count once it knows the others."""
        with self.traffic.mute(computer.name):
            yield
            for name in self.computers.keys() - {computer.name}:
                self._await_name(computer, name)
            self.capture.discard_leaks(computer.name)

    def _await_name(self, computer: Computer, name: str) -> None:
        """Wait until the computer has heard of a new node. It cannot block an address that it doesn't know yet."""
        address = self.overlay_addresses[name]
        until(lambda: address in computer.machine.run_ok("cat", "/etc/hosts").split(), 30, f"{name} is known")

    def get_direct_since(self, *pair: str) -> float | None:
        """Return since when the probes of two computers go straight from router to router, or None if they don't."""
        homes = [self.sites[name] for name in pair]
        return self.capture.get_direct_since(*(str(home.router.address) for home in homes if isinstance(home, Home)))

    def add_host(self, address: str, neighbour: Computer) -> None:
        """Put a host without wesher on the neighbour's network."""
        site = self.sites[neighbour.name]
        host = self._lab.add_node()
        assert isinstance(site, Home)
        site.router.plug_in(host, address, 24)
        self.traffic.attach(address, host.inside.pid)

    def expect_subnet(self, source: Computer, subnet: str, address: str, *gateways: Computer) -> None:
        """From now on, `source` must reach the host at `address` through one of the gateways."""
        self.traffic.flows.append(Flow(source.name, address, address, tuple(gateway.name for gateway in gateways)))
        self.capture.protect(source.name, source.port, subnet)

    def add_device(self) -> Node:
        """Return a new machine without wesher, behind a router of its own."""
        device = self._lab.add_node()
        Router(self._lab, [device])
        return device

    def expect_guest(self, name: str, device: Node, server: Computer) -> None:
        """From now on, the device must reach every computer through `server`, and know their names."""
        self.guests[name] = device
        self.traffic.attach(name, device.inside.pid)
        for target, address in self.overlay_addresses.items():
            self.traffic.flows.append(Flow(name, target, address, (server.name,)))

    def expect_limited_guest(self, device: Node, address: str, allowed: Flow) -> None:
        """From now on, the guest at `address` must know all names, but have only this flow. Apart from the node that
        serves it, no node or earlier guest may reach it or use its address."""
        name = allowed.source
        traffic = self.traffic
        outsiders = [other for other in (*self.computers, *self.guests) if other not in allowed.via]
        outgoing = [
            Flow(name, *target, allowed.via, port)
            for target, port in product(self.overlay_addresses.items(), ECHO_PORTS)
        ]
        forged = [replace(allowed, source=other, forged=address) for other in outsiders if other != allowed.target]
        incoming = [Flow(other, name, address) for other in outsiders]
        forbidden_outgoing = [flow for flow in outgoing if flow != allowed]

        self.guests[name] = device
        traffic.attach(name, device.inside.pid)
        traffic.flows.append(allowed)
        traffic.forbidden += [*forbidden_outgoing, *forged, *incoming]
        self.capture.protect(allowed.target, self.computers[allowed.target].port, address)

    def expect_exit(self, guest: str, server: Computer) -> None:
        """From now on, the guest must reach a website through `server`, and its probes for what lies behind the exit
        must never leave that."""
        website = self._lab.add_node()
        make_public(website)
        self.public_names[WEBSITE] = website.address
        self.traffic.attach(WEBSITE, website.inside.pid)
        self.traffic.flows.append(Flow(guest, WEBSITE, website.address, (server.name,)))
        for address in BEHIND_THE_EXIT:
            self.capture.protect(server.name, server.port, address)
            self.traffic.escapes.append(Flow(guest, address, address))

    def list_possible_flows(self, absent: Collection[str] = ()) -> list[Flow]:
        """Return the flows that have a path while the `absent` computers are off or cannot be found."""
        has_relay = any(self.get_contact(name) for name in self.computers if name not in absent)

        def has_path(*ends: str) -> bool:
            nodes = [name for name in ends if name in self.computers]
            is_one_site = len({self.sites[name] for name in nodes}) == 1
            return not any(name in absent for name in nodes) and (is_one_site or has_relay)

        possible_flows = []
        for flow in self.traffic.flows:
            hops = flow.via or [flow.target]
            if any(has_path(flow.source, hop, flow.target) for hop in hops):
                possible_flows.append(flow)
        return possible_flows

    def describe(self) -> str:
        """Return what each running computer says about itself, to explain a failure."""
        script = (
            "wesher status; systemctl --failed --plain --no-legend; ip -brief address; ip -4 route show table all; "
            "journalctl --no-pager --output=short-precise --lines=150 --unit='wesher*' --unit='wg-quick*'"
        )
        results = self.on_each_running(lambda computer: computer.machine.run("sh", "-c", f"exec 2>&1; {script}"))
        return "\n".join(f"===== {name}\n{result.out}" for name, result in results.items())
