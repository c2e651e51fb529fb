"""One machine of the cluster: a real agent on a virtual event loop, a helper, and a disk.

    agent     The real class Agent of wesher.agent with all its parts. Only the steps before it are missing: opening
              descriptors and entering the sandbox
    helper    See helper.py. In the split layout, it is a service, and keeps running when the agent ends
    system    What outlives a helper: the link and its routes until the power goes, and the hosts file and the helper's
              records for good
    disk      One state file. Writing takes some time, and happens completely or not at all

A service manager uses `stop`, which stops both processes. `stop_agent` sends a signal to the agent only. After
`kill_agent` and `crash`, the processes cannot send anything more.
"""

from __future__ import annotations

import asyncio
import errno
import signal
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from ipaddress import IPv4Network
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from privhelper.bounds import Address, Network
from tests.contract.fakes import FakeDevice, FakeMachine, Kernel, public_half
from tests.lab.owner import Owner, as_argument
from tests.sim.helper import LINGER_S, Helper, NotifyingLink, SilentDevice
from tests.sim.loop import VirtualLoop
from tests.sim.network import KEY, PORT
from tests.sim.sockets import LineEnd, Ports
from tests.sim.underlay import START, TODAY, Underlay
from wesher.agent.address.advertised import with_advertised_address
from wesher.agent.agent import Agent
from wesher.agent.helper.client import HelperClient, HelperGone
from wesher.agent.helper.session import SessionError
from wesher.agent.process import _open_session_unless_stopped
from wesher.agent.signals import Signals
from wesher.agent.state import prepare_state
from wesher.agent.swim.node import Node
from wesher.common.config.agent import AgentConfig
from wesher.common.config.options import Contact, Route
from wesher.common.host.addresses import InterfaceAddress
from wesher.common.state.cluster_keys import ClusterKeys
from wesher.common.state.file import StartError, read_state
from wesher.common.state.saved_state import SavedState, parse_state, render_state
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.envelope import GossipKey
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.faults import CommandRefused
from wesher.owner.signing.token_ranges import choose_range
from wesher.warden.addressing import derive
from wesher.warden.options import AcceptedSubnet, AccessRule, Pinned
from wesher.warden.protocol import Violation
from wesher.warden.rules import Surroundings
from wesher.warden.service_manager import ServiceManager

ACCESS_RULES: Final = (AccessRule("*1"), AccessRule("*2"), AccessRule("*-*"))
"""For every machine with an owner. No packet is filtered, but checkers.py watches which addresses have which rights."""

OVERLAY_NET: Final = IPv4Network("10.77.0.0/20")
RETAIN_FAILED: Final = 300.0
FORGET_AFTER: Final = 72 * 3600.0


class Disk:
    """A machine's state file. It replaces `wesher.agent.state.StateFile`, and keeps the bytes in memory."""

    path = "/var/lib/wesher/wgoverlay.json"

    def __init__(self) -> None:
        self.content: bytes | None = None
        self.other_files: dict[str, Any] = {}
        self.is_full = False
        self.write_error: int | None = None

    def load(self) -> SavedState | None:
        """Return the saved state."""
        return None if self.content is None else parse_state(self.content)

    def save(self, state: SavedState) -> str | None:
        """Save the state. Raise OSError if the disk is full."""
        if self.is_full:
            self.write_error = errno.ENOSPC
            raise OSError(errno.ENOSPC, "No space left on device")
        self.content = render_state(state)
        self.write_error = None
        return None

    def back_up(self) -> str | None:
        """Do nothing, because only --init needs a backup."""
        return None


@dataclass
class Life:
    """One run of an agent, with its first and its highest incarnation."""

    loop: VirtualLoop
    ports: Ports
    line: LineEnd
    agent: Agent | None = None
    first: int = 0
    highest: int = 0
    saved: int | None = None
    """The incarnation in the state file when the agent started."""
    previous_highest: int | None = None
    """The highest incarnation of the previous run, if its state file still exists."""


class SimulatedMachine:
    """A machine, named like its node. `look_at` gets each datagram before it is sent, `touched` is called after
    changes."""

    def __init__(
        self,
        underlay: Underlay,
        name: str,
        at: Endpoint,
        *,
        split: bool,
        profile: str,
        rng: Random,
        look_at: Callable[[SimulatedMachine, bytes], None],
        touched: Callable[[SimulatedMachine], None],
        report_fault: Callable[[SimulatedMachine, str], None],
        retain_failed: float = RETAIN_FAILED,
        overlay_net: Network = OVERLAY_NET,
        can_handshake: Callable[[SimulatedMachine, bytes], bool] = lambda *_: False,
        owner: Owner | None = None,
    ) -> None:
        self.name = self.host_name = name
        self.at = self._first_at = at
        self.follows_addresses = False
        """Whether gossip listens on all addresses, so that the agent announces a new address of the machine."""
        self.split = split
        self.max_peers = 1000
        self.mtu = 1420
        self.address_range: Network | None = None
        self.routes: Sequence[Route] = ()
        self.accepted: Sequence[AcceptedSubnet] = ()

        self.disk = Disk()
        self.clock_ahead = 0
        self.clock_went_back = False
        """Whether the clock was set back, so that an incarnation may be lower than before (see checkers.py)."""

        self.helper: Helper | None = None
        self.life: Life | None = None
        self.view_changed = False
        self.exits: list[int | BaseException] = []
        self.loops: list[VirtualLoop] = []

        self._underlay = underlay
        self._profile = profile
        self._rng = rng
        self._look_at = look_at
        self._touched = touched
        self._report_fault = report_fault
        self._retain_failed = retain_failed
        self._overlay_net = overlay_net
        self._can_handshake = can_handshake
        self.owner = owner

        self._node_keys = 1
        self._highest: int | None = None
        self._helpers = 0
        self._effort = 0.0
        self._stopped_until = 0.0
        self.forget_commands: set[str] = set()
        """The names for which `forget` has been run here, and this machine's own after `leave`."""
        self.system = FakeMachine()
        self._reset_kernel()

    @property
    def node(self) -> Node | None:
        """Return the agent's node, while it runs."""
        return self.agent.core.node if self.agent is not None else None

    @property
    def agent(self) -> Agent | None:
        """Return the agent, from the helper's first answer until the agent ends."""
        return self.life.agent if self.life is not None else None

    @property
    def overlay_addr(self) -> Address | None:
        """Return the overlay address that the helper has given to this machine."""
        return self.helper.mesh.address if self.helper is not None else None

    # --- actions of the administrator

    def start(self, *contacts: SimulatedMachine) -> None:
        """Start each process that does not run. The agent joins `contacts`, or the members that it remembers."""
        if self.helper is None:
            self._start_helper()
        if self.life is None:
            self._start_agent(tuple(Contact(str(contact.at.ip), 0) for contact in contacts))

    def stop(self) -> None:
        """Stop both processes. The helper gets SIGTERM, and asks the agent to announce a leave."""
        if self.helper is not None:
            self.helper.terminate()

    def leave(self) -> None:
        """Run `wesher leave`, as far as it concerns the agent."""
        assert self.life is not None
        assert self.agent is not None
        self.forget_commands.add(self.name)
        self.life.loop.create_task(self.agent.api.get_commands()["/leave"]({}))
        self.life.loop.wake()

    def stop_agent(self) -> None:
        """Send SIGTERM to the agent only. In the split layout, the helper keeps the tunnels."""
        if self.life is not None:
            self.life.loop.signal(signal.SIGTERM)

    def kill_agent(self) -> None:
        """Send SIGKILL to the agent. The kernel closes its sockets, and the helper reads EOF."""
        if self.life is not None:
            life = self.life
            life.loop.kill()
            self._agent_exited(life, -signal.SIGKILL)

    def kill_helper(self) -> None:
        """Send SIGKILL to the helper. The agent reads EOF. A service's next helper inherits the link."""
        if self.helper is not None:
            helper, self.helper = self.helper, None
            helper.kill()
            if not self.split:
                self.system.device.reset(bytes(32))
                self.system.link.lose()
            if self.life is not None:
                self.life.line.end()

    def crash(self) -> None:
        """Simulate a power failure. The disk keeps all that was written."""
        life = self.life
        helper = self.helper
        self.life = self.helper = None
        if life is not None:
            self._highest = life.highest or self._highest
            life.loop.kill()
            life.ports.close(silently=True)
        if helper is not None:
            helper.kill()
        self._reset_kernel()
        self._on_view()

    def _reset_kernel(self) -> None:
        """Lose all that isn't on disk. The next boot blocks the recorded addresses before any program runs."""
        system = self.system
        system.device = self._make_device(system.kernel)
        system.access = None
        system.link = NotifyingLink(system.kernel, blocked=system.list_recorded_addresses())

    def move(self, at: Endpoint) -> None:
        """Use another address from the next start on."""
        assert self.life is None
        self.at = at

    def renumber(self, at: Endpoint, *, keeps_old: bool = False) -> None:
        """Give the running machine another address. It may keep the old one for some time."""
        self.at = at
        assert self.helper is not None
        self.helper.link.around = Surroundings(addresses=frozenset((at.ip,)))
        self.helper.notify()
        if self.life is not None:
            self._underlay.renumber(self.life.ports, at, keeps_old=keeps_old)

    @property
    def _life_of_key(self) -> str:
        if self.owner is None:
            return f"{self._underlay.seed} {self.name} {self._helpers}"
        return f"{self._underlay.seed} {self._first_at} {self._node_keys}"  # a replacement may reuse the name

    @property
    def node_key(self) -> bytes:
        """Return the public key that this machine keeps in a mesh with an owner."""
        return public_half(self._life_of_key.encode())

    @property
    def gossip_key(self) -> GossipKey:
        return GossipKey(self._private_gossip_key)

    @property
    def _private_gossip_key(self) -> bytes:
        return b"" if self.owner is None else sha256(f"gossip {self._life_of_key}".encode()).digest()

    def get_certificate(self, signer: Owner) -> SignedStatement:
        """Return this machine's certificate for the first overlay address that follows from its name."""
        address = derive(self.address_range or signer.net, self.name.encode(), 0)
        return signer.approve(self.name, self.node_key, self.gossip_key.public_key, str(address))

    def use_token(
        self, owner: Owner, token: Owner, prefix: str, addresses: Network | None = None, *, expires_at: int = 0
    ) -> None:
        """Prepare a start as a token's node. Without `addresses`, the token has those that wesher would choose."""
        self.address_range = addresses or choose_range(owner.net, prefix, None, (), (), ())
        self.install(self.get_certificate(token), owner.grant(token, prefix, self.address_range, expires_at))

    def install(self, *statements: SignedStatement) -> None:
        """Put statements into the state file before a start, as `wesher join` does."""
        self.disk.save(replace(self.disk.load() or SavedState(KEY, (), None), statements=statements))

    @property
    def revoked_in_helper(self) -> frozenset[bytes]:
        return frozenset(map(bytes.fromhex, self.system.revocations.decode().split()[::2]))

    def copy_disk_from(self, original: SimulatedMachine) -> None:
        """Get the node key, the token's range and the state file of another machine, as its clone would."""
        self.address_range = original.address_range
        self._first_at = original._first_at
        self._node_keys = original._node_keys
        self.disk.content = original.disk.content

    def replace_node_key(self) -> None:
        """Remove the node key. The next helper makes another one."""
        assert self.helper is None
        self._node_keys += 1

    def publish(self, *statements: SignedStatement) -> Callable[[], bool | None]:
        """Give an owner's statements to the agent. Return a function that returns whether the agent has applied them,
        or None as long as it has not answered."""
        life = self.life
        answers = []
        if life is None or self.agent is None:
            return lambda: False
        life.loop.create_task(_publish(self.agent, statements, answers))
        life.loop.wake()
        return lambda: bool(answers) or (None if self.life is life else False)

    def rotate(self, grace: int) -> None:
        """Run `wesher key rotate`, until it is done or the agent ends."""
        if self.life is not None and self.agent is not None:
            self.life.loop.create_task(_rotate(self.agent, grace))
            self.life.loop.wake()

    def forget(self, name: str) -> None:
        """Run `wesher forget`. If the agent refuses, nothing happens."""
        if self.life is not None and self.agent is not None:
            self.forget_commands.add(name)
            self.life.loop.create_task(_forget(self.agent, name))
            self.life.loop.wake()

    @property
    def known_names(self) -> set[str]:
        """Return the names of all members that the running agent remembers."""
        return {node.name for node in self.agent.core.known_nodes.nodes} if self.agent is not None else set()

    @property
    def keys(self) -> ClusterKeys | None:
        """Return the cluster keys of the running agent."""
        return self.agent.core.local_node.keys if self.agent is not None else None

    # --- events outside the program

    def pause(self, seconds: float) -> None:
        """Pause the whole machine."""
        self._stopped_until = max(self._stopped_until, self._underlay.now + seconds)
        if self.helper is not None:
            self.helper.pause(self._stopped_until)
        if self.life is not None:
            self.life.loop.pause(self._stopped_until)

    @property
    def remaining_pause(self) -> float:
        """Return the seconds until the end of the pause."""
        return max(0.0, self._stopped_until - self._underlay.now)

    def slow(self, seconds: float) -> None:
        """Let the agent need so many seconds for each input."""
        self._effort = seconds
        if self.life is not None:
            self.life.loop.effort = seconds

    def step_clock(self, seconds: int) -> None:
        """Set the calendar forward or back."""
        self.clock_ahead += seconds
        self.clock_went_back |= seconds < 0

    def calendar(self) -> float:
        """Return the time on this machine's clock, in seconds since 2020."""
        return TODAY + self._underlay.now - START + self.clock_ahead

    # --- processes

    def _start_helper(self) -> None:
        self._helpers += self.system.device.key is None or not self.system.link.is_there
        pinned = Pinned(
            *(self.name, self._overlay_net, "wgoverlay", 51820, self.mtu, self.max_peers, 0, True, "/etc/hosts", ""),
            owners=() if self.owner is None else (self.owner.public_key,),
            address_range=self.address_range,
            accept_routes=tuple(self.accepted),
            allow=() if self.owner is None else ACCESS_RULES,
        )
        mesh = self.system.start_helper(
            pinned,
            lambda: self._underlay.now,
            private_key=self._life_of_key.encode(),
            private_gossip_key=self._private_gossip_key,
            linger_s=LINGER_S,
        )
        self.helper = helper = Helper(
            self._underlay,
            self.system,
            mesh,
            split=self.split,
            rng=Random(self._rng.getrandbits(64)),
            on_violation=self._on_violation,
            on_change=self._on_view,
            on_end=lambda: self._helper_ended(helper),
        )
        helper.link.around = Surroundings(addresses=frozenset((self.at.ip,)))
        helper.pause(self._stopped_until)

    def _make_device(self, kernel: Kernel) -> FakeDevice:
        return SilentDevice(kernel, can_handshake=partial(self._can_handshake, self), calendar=self.calendar)

    def _open_ports(self, loop: VirtualLoop) -> Ports:
        ports = Ports(self._underlay, loop, self.at, partial(self._look_at, self))
        ports.udp.notes_destinations = self.follows_addresses
        return ports

    def _list_interfaces(self) -> list[InterfaceAddress]:
        return [InterfaceAddress("eth0", self.at.ip, 24)]

    def _start_agent(self, contacts: tuple[Contact, ...]) -> None:
        helper = self.helper
        assert helper is not None
        loop = VirtualLoop(
            self._underlay,
            self.name,
            rng=Random(self._rng.getrandbits(64)),
            calendar=self.calendar,
            after_turns=lambda: self._touched(self),
            on_exit=lambda status: self._agent_exited(life, status),
        )
        loop.disk_delay = lambda: self._rng.choice((0.001, 0.01, 0.3))
        loop.effort = self._effort
        loop.files = self.disk.other_files
        self.loops.append(loop)
        ports = loop.network = self._open_ports(loop)
        line = LineEnd(loop, lambda data: helper.receive(line, data), lambda: helper.hung_up(line))
        life = self.life = Life(loop, ports, line)
        helper.meet(line)
        if self._underlay.now < self._stopped_until:
            loop.pause(self._stopped_until)
        loop.start(self._run(self._config(contacts), life))

    def _config(self, contacts: tuple[Contact, ...]) -> AgentConfig:
        return AgentConfig(
            cluster_key=KEY,
            join=contacts,
            init=False,
            bind_addr="0.0.0.0" if self.follows_addresses else str(self.at.ip),
            advertised_addr=self.at.ip.packed,
            is_advertised_addr_automatic=self.follows_addresses,
            guest_interfaces={},
            allows_direct=True,
            is_relay=False,  # no simulated machine has an interface
            bind_iface="",
            cluster_port=PORT,
            profile=self._profile,
            meta_format="auto",
            retain_failed=self._retain_failed,
            forget_after=FORGET_AFTER,
            interface="wgoverlay",
            state_file=Disk.path,
            runtime_dir="/run/wesher",
            log_level="info",
            log_format="text",
            sandbox="strict",
            show_key=False,
            has_separate_helper=self.split,
            watchdog_interval=0.0,
            expected_pinned_options=(),
            routes=tuple(self.routes),
            host_name=self.host_name,
        )

    async def _run(self, config: AgentConfig, life: Life) -> int:
        """Do the same as `_run` in wesher/agent/process.py does after it has opened everything."""
        line: Any = life.line
        disk: Any = self.disk
        sockets: Any = (life.ports.udp, SimpleNamespace(close=lambda: None))
        interfaces: Any = SimpleNamespace(read=self._list_interfaces)

        signals = Signals()
        helper = HelperClient(line, signals.on_helper_event)
        saved = read_state(config, disk)
        helper_session = await _open_session_unless_stopped(config, saved, helper, signals)
        if helper_session is None:
            return 0

        if self.follows_addresses:
            config = await with_advertised_address(config, interfaces, saved)
        state = prepare_state(config, disk, saved)
        agent = Agent(config, disk, state, helper, helper_session, signals, ServiceManager({}), sockets, interfaces)

        life.agent = agent
        life.first = life.highest = agent.core.node.me.incarnation
        saved_node = saved.get_local_node(self.name)
        if saved_node is not None:
            life.saved = saved_node.incarnation
            life.previous_highest = self._highest

        self._watch(agent.core.node)
        await agent.run()
        return 0

    def _watch(self, node: Node) -> None:
        """Report a node that asks for a timer in the past. After the timer has run, no deadline may be due."""
        handle_timer = node.handle_timer

        def watched(now: float) -> None:
            handle_timer(now)
            if node.get_timer() <= now:
                self._report_fault(self, "the node asks to be woken in the past")

        node.handle_timer = watched  # type: ignore[method-assign]

    def _on_violation(self, violation: Violation) -> None:
        self._report_fault(self, f"an honest agent committed a violation: {violation}")

    def _on_view(self) -> None:
        self.view_changed = True
        self._touched(self)

    def _agent_exited(self, life: Life, status: int | BaseException) -> None:
        if life is not self.life:
            return
        self.life = None
        self._highest = life.highest or self._highest
        self.exits.append(status)
        if isinstance(status, BaseException) and not isinstance(status, (HelperGone, SessionError, StartError)):
            self._report_fault(self, f"the agent ended with {status!r}")
        life.ports.close(silently=False)
        if self.helper is not None:
            self.helper.hung_up(life.line)
        self._touched(self)

    def _helper_ended(self, helper: Helper) -> None:
        if helper is self.helper:
            self.helper = None
        self._touched(self)


async def _rotate(agent: Agent, grace: int) -> None:
    """Run the command, for up to a minute. If the agent refuses it, it ends."""
    commands = agent.api.get_commands()
    with suppress(CommandRefused):
        for _ in range(200):
            begun = await commands["/key/rotate"]({"grace": grace})  # begins again if another key has replaced this one
            assert isinstance(begun, dict)
            try:
                await commands["/key/use"]({"fingerprint": begun["fingerprint"]})
            except CommandRefused:
                await asyncio.sleep(0.3)
            else:
                break


async def _publish(agent: Agent, statements: Iterable[SignedStatement], answers: list[object]) -> None:
    arguments = {"statements": list(map(as_argument, statements))}
    answers.append(await agent.api.get_commands()["/statements"](arguments))


async def _forget(agent: Agent, name: str) -> None:
    with suppress(CommandRefused):
        await agent.api.get_commands()["/forget"]({"name": name})
