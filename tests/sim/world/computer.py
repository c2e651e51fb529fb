"""A machine that runs wesher with its default settings on a host of the simulated Internet."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from privhelper.bounds import LOOPBACK, Address
from tests.contract.fakes import FakeLink, Kernel
from tests.sim.loop import VirtualLoop
from tests.sim.machine import SimulatedMachine
from tests.sim.network import KEY
from tests.sim.world.host import Host, Sockets
from tests.sim.world.wireguard import WireGuard
from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis.status_faults import find_faults
from wesher.common.address.bind import select_bind_address
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import Contact
from wesher.common.host.addresses import InterfaceAddress
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.state.saved_state import SavedNode, SavedState
from wesher.warden.rules import PeerVerdict, Surroundings


class Computer(SimulatedMachine):
    """A machine on `host`. `contacts` is its setting --join."""

    def __init__(self, *arguments: Any, host: Host, **options: Any) -> None:
        self.host = host
        super().__init__(*arguments, **options)
        self.contacts: Sequence[str] = ()
        self.allows_direct = True
        self.follows_addresses = True
        host.get_tunnels = self._get_tunnels
        host.on_addresses_changed = self._tell_helper_of_addresses

    def set_mtu(self, mtu: int) -> None:
        """Set --mtu, for the next start."""
        self.mtu = self.host.tunnel_mtu = mtu

    def take_token(self, name: str, address: Address) -> None:
        """Write the state file as `wesher join` does, after the member `name` has answered at `address`."""
        saved = self.disk.load() or SavedState(KEY, (), None)
        self.disk.save(replace(saved, nodes=(SavedNode(name, str(address), None),)))

    def power_on(self) -> None:
        """Start the processes that do not run."""
        self.host.is_on = True
        self.start()

    def power_off(self) -> None:
        self.crash()
        self.host.power_off()

    def suspend(self, seconds: float, *, has_kernel_wireguard: bool) -> None:
        """Sleep for this long, from now on."""
        assert self.life is not None
        self.host.is_on = False
        self._underlay.after(seconds, lambda: setattr(self.host, "is_on", True))
        self._get_tunnels()[0].suspend(seconds, is_in_kernel=has_kernel_wireguard)
        self.life.loop.suspend(seconds)
        self.pause(seconds)

    def resolve(self, name: str) -> Address | None:
        """Return the address that /etc/hosts has for `name`."""
        return next((address for address, host_name in self.system.hosts.lines if host_name == name), None)

    def list_problems(self) -> list[str]:
        """Return the problems that `wesher status` would show."""
        if self.life is None or self.agent is None:
            return ["the agent does not run"]
        with self.life.loop._as_running():
            return self.agent.list_problems()

    def check_status(self) -> list[str]:
        """Return what `wesher status --check` would report before it tests the tunnels."""
        status = parse_json(json.dumps(self._read_status()).encode(), NodeStatus)
        return [found.explain().text for found in find_faults(status)]

    def read_peer(self, other: Computer) -> dict[str, Any]:
        """Return what `wesher status --json` says about `other`."""
        return next(peer for peer in self._read_status()["peers"] if peer["name"] == other.name)

    def _read_status(self) -> dict[str, Any]:
        assert self.life is not None
        assert self.agent is not None
        answer = self.life.loop.create_task(self.agent.api.get_status())
        self.life.loop.wake()
        self._underlay.until(answer.done, within=10)
        return answer.result()

    def describe_path(self, other: Computer) -> str:
        """Return where WireGuard sends the packets for `other`."""
        if self.helper is None or self.helper.mesh.is_down or other.helper is None:
            return "down"
        device, link = self._get_tunnels()
        endpoint = device.get_endpoint(other.helper.public_key)
        if endpoint is not None and endpoint.ip == LOOPBACK:
            return "over TCP"
        return "nowhere" if endpoint is None else f"{'relayed' if endpoint.ip in link.blocked else 'direct'} {endpoint}"

    def ignores_handshakes_of(self, other: Computer) -> bool:
        device, _ = self._get_tunnels()
        return other.helper is not None and device.get_latest_initiation_s(other.helper.public_key) > other.calendar()

    def _get_tunnels(self) -> tuple[WireGuard, FakeLink]:
        assert isinstance(self.system.device, WireGuard)
        return self.system.device, self.system.link

    def _tell_helper_of_addresses(self) -> None:
        if self.helper is not None:
            self.helper.link.around = Surroundings(addresses=frozenset(self.host.addresses.values()))
            self.helper.link.refused = dict.fromkeys(self.host.addresses.values(), PeerVerdict.ENDPOINT_LOCAL)
            self.helper.notify()

    # --- what differs from a machine on the flat network

    def _make_device(self, kernel: Kernel) -> WireGuard:
        on_loop = partial(self._report_fault, self, "a tunnel leads into itself")
        return WireGuard(kernel, self.host, self.calendar, on_loop)

    def _start_helper(self) -> None:
        super()._start_helper()
        self._tell_helper_of_addresses()

    def _open_ports(self, loop: VirtualLoop) -> Sockets:
        loop.names = self.host.internet.dns
        return Sockets(self.host, loop)

    def _list_interfaces(self) -> list[InterfaceAddress]:
        return self.host.list_interfaces()

    def _config(self, contacts: tuple[Contact, ...]) -> AgentConfig:
        best = select_bind_address(None, None, self._list_interfaces(), list(self.host.addresses.values()))
        join = tuple(Contact(host, 0) for host in self.contacts)
        config = super()._config(join)
        return replace(config, advertised_addr=best.advertised, is_relay=True, allows_direct=self.allows_direct)
