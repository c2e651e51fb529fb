"""The second day of a mesh: a world drawn from the seed, everyday events, and the invariants after each of them.

    it heals               Within HEAL_WITHIN_S of the last fault, any two nodes that have a path answer each other's
                           pings: a direct path, or one through a public node
    it stays healed        Then they lose no ping, and no tunnel is relayed while it has a direct path, or routers that
                           hole punching gets through. No tunnel runs over TCP unless its network blocks UDP
    it fails closed        A name in /etc/hosts never leads anywhere but into a tunnel
    it tells the truth     When all can talk, no agent reports a problem
    large packets pass     Full-sized pings are answered too, or else one end reports that no path carries them

A node can only find others whose address it knows. So the first server keeps its public address, unless all nodes have
its DNS name. A laptop may move to a network without IPv6, so it only leaves a mesh that knows that name or the server's
public IPv4 address. Behind a cloud's NAT, not even the server knows that address until somebody has joined through it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from ipaddress import IPv4Network
from itertools import combinations, permutations
from random import Random
from typing import Final, Self

from privhelper.bounds import Address
from tests.lab.owner import Owner
from tests.sim.cluster import Cluster, Fault
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Internet, Kind, Line, Packet, Site, can_open
from tests.sim.world.traffic import Traffic
from tests.sim.world.wireguard import PORT as WIREGUARD_PORT
from tests.sim.world.wireguard import REJECT_AFTER_TIME_S
from wesher.agent.mesh.traversal.attempts import PUNCH_REST_S
from wesher.common.config.options import Route
from wesher.warden.options import AcceptedSubnet

HEAL_WITHIN_S: Final = 30.0

HEAL_AFTER_CLOCK_WITHIN_S: Final = 60.0
"""The limit while a WireGuard has a timestamp from before a clock went back, which may only show at a later event."""

SETTLE_WITHIN_S: Final = 400.0
"""A mesh that works may take this long to leave a relay for a direct path, and to stop reporting what is over."""

UNTIL_IDLE_S: Final = 100.0
STOP_WITHIN_S: Final = 20.0
PING_INTERVAL_S: Final = 1.0

NO_WIDE_PATH: Final = "NO_WIDE_PATH"

DNS_NAME: Final = "hub.example.org"
OFFICE: Final = IPv4Network("192.168.7.0/24")

Pair = tuple[Computer, Computer]


class World:
    """Computers at their sites. `hub` is the first server, and `blocked` has the pairs with a filter between them."""

    heal_within_s = HEAL_WITHIN_S
    heal_after_clock_within_s = HEAL_AFTER_CLOCK_WITHIN_S
    ping_timeout_s = PING_INTERVAL_S

    def __init__(self, cluster: Cluster, kind: Kind, versions: tuple[int, ...], *, has_dns_name: bool = False) -> None:
        """Begin with the hub, at a site of this kind."""
        self.cluster = cluster
        self.rng = cluster.rng
        self._routers_and_users = Random(f"routers and users of {cluster.underlay.seed}")
        self._hotels = Random(f"hotels of {cluster.underlay.seed}")
        self._quiet_spells = Random(f"quiet spells of {cluster.underlay.seed}")

        self.internet = Internet(cluster.underlay)
        self.computers: list[Computer] = []
        self.sites: list[Site] = []
        self.blocked: list[Pair] = []
        self._once_blocked: list[Pair] = []
        self.has_dns_name = has_dns_name
        self.has_narrow_line = False
        self.knows_public_ipv4 = has_dns_name

        site = self.add_site(kind, versions)
        self.hub = self.add_computer(site)
        site.server = self.hub.host if kind is Kind.HOME else None
        self.update_dns()

    @classmethod
    def draw(cls, cluster: Cluster) -> Self:
        rng = cluster.rng
        if rng.random() < 0.3:
            cluster.owner = Owner(net=cluster.overlay_net)
        world = cls(cluster, rng.choice(list(Kind)), rng.choice([(4,), (4, 6)]), has_dns_name=rng.random() < 0.3)
        for _ in range(rng.randint(2, 5)):
            world.draw_computer()
        world._choose_gateways()
        return world

    def draw_computer(self, name: str = "") -> Computer:
        site = self.rng.choice(self.sites) if self.rng.random() < 0.35 else self.add_site(*self.draw_site())
        if site.kind is Kind.HOME and not site.hosts:
            site.is_open, site.moves_ports = (self._routers_and_users.random() < 0.25 for _ in range(2))
            site.blocks_udp = self.draw_udp_block()
            self.cluster.report(f"its router: {site}")
        return self.add_computer(site, has_firewall=self.rng.random() < 0.25, name=name)

    def draw_udp_block(self) -> bool:
        """Return whether a new home's network blocks UDP, for good unless an event changes that."""
        return self._hotels.random() < 0.25

    def draw_site(self) -> tuple[Kind, tuple[int, ...]]:
        """Return the kind and the IP versions of a site from which the hub can be reached."""
        kind = self.rng.choice([Kind.PUBLIC, Kind.CLOUD, Kind.HOME, Kind.HOME])
        has_ipv6_hub = any(address.version == 6 for address in self.list_hub_addresses())
        choices: list[tuple[int, ...]] = [(4,), (4,), (4, 6)]
        if has_ipv6_hub:
            choices.append((6,))
        return kind, self.rng.choice(choices)

    def add_site(self, kind: Kind, versions: tuple[int, ...]) -> Site:
        has_hairpin = self.rng.random() < 0.5
        is_symmetric = self.rng.random() < 0.3
        site = Site(
            self.internet, kind, versions, has_hairpin and kind is not Kind.PUBLIC, is_symmetric and kind is Kind.HOME
        )
        self.sites.append(site)
        self.cluster.report(f"site {len(self.sites)}: {site}")
        return site

    def list_hub_addresses(self) -> list[Address]:
        assert self.hub.host.site is not None
        return self.hub.host.site.list_public_addresses(self.hub.host)

    def update_dns(self) -> None:
        self.internet.dns[DNS_NAME] = [str(address) for address in self.list_hub_addresses()]

    def add_computer(self, site: Site, *, has_firewall: bool = False, name: str = "") -> Computer:
        host = Host(self.internet, has_firewall=has_firewall)
        site.plug_in(host, self.rng.randint(10, 12))
        computer = self.cluster.add(name or f"n{len(self.cluster.machines) + 1}", make=partial(Computer, host=host))
        assert isinstance(computer, Computer)
        self.computers.append(computer)

        layout = "two units" if computer.split else "one command"
        if has_firewall:
            layout += ", with a firewall"
        self.cluster.report(f"{computer.name} is at site {self.sites.index(site) + 1}: {describe(host)}, {layout}")
        return computer

    def _choose_gateways(self) -> None:
        gateways = self.rng.sample(self.computers, self.rng.choice([0, 0, 1, 2]))
        for computer in self.computers:
            if computer in gateways:
                self.cluster.report(f"{computer.name} is a gateway")
                computer.routes = [Route(OFFICE)]
                computer.host.subnets = [OFFICE]
            elif gateways:
                computer.accepted = [AcceptedSubnet(OFFICE)]

    def set_up(self) -> None:
        self.start()
        self.expect_healing()

    def start(self) -> None:
        """Start the hub, and join the others one after the other, by token or with --join."""
        self.hub.power_on()
        for computer in self.computers:
            if computer is not self.hub:
                self.join(computer)
            self.cluster.run(self.rng.uniform(1, 8))
            if self.cluster.owner is not None:
                self.cluster.publish(self.hub, computer.get_certificate(self.cluster.owner))

    def join(self, computer: Computer) -> None:
        """Start a computer with a token of the hub, or with --join."""
        host = computer.host
        addresses = [self.hub.host.addresses[4]] if host.site is self.hub.host.site else self.list_hub_addresses()
        address = next(candidate for candidate in addresses if candidate.version in host.addresses)
        computer.contacts = [DNS_NAME] if self.has_dns_name else []
        self.knows_public_ipv4 |= address.version == 4 and not address.is_private
        self.knows_public_ipv4 |= not self.hub.host.addresses[4].is_private

        if self.rng.random() < 0.6:
            self.cluster.report(f"{computer.name} joins {address} with a token, and has --join {computer.contacts}")
            computer.take_token(self.hub.name, address)
        else:
            if not self.has_dns_name or address.is_private:
                computer.contacts = [*computer.contacts, str(address)]
            self.cluster.report(f"{computer.name} has --join {computer.contacts}")
        computer.power_on()

    # --- the ground truth

    @property
    def running(self) -> list[Computer]:
        return [computer for computer in self.computers if computer.host.is_on]

    def is_direct(self, source: Computer, to: Computer) -> bool:
        """Return whether `source` can open a tunnel to `to` without a relay."""
        is_known = source.host.site is to.host.site or self._can_learn_address(to)
        return is_known and can_open(source.host, to.host) and {source, to} not in map(set, self.blocked)

    def _can_learn_address(self, computer: Computer) -> bool:
        """A cloud without hairpinning keeps the hub from telling its neighbours their public addresses."""
        site = computer.host.site
        assert site is not None
        return computer is self.hub or site is not self.hub.host.site or site.kind is Kind.PUBLIC or site.has_hairpin

    def has_path(self, first: Computer, second: Computer) -> bool:
        servers = [server for server in self.running if is_public(server) and server not in (first, second)]
        is_relayed = any(self.is_direct(first, server) and self.is_direct(second, server) for server in servers)
        return is_relayed or self.is_direct(first, second) or self.is_direct(second, first)

    def can_punch(self, first: Computer, second: Computer) -> bool:
        """Return whether NAT traversal must succeed. It may in other cases too, such as behind a shared router."""
        sites = [computer.host.site for computer in (first, second) if computer.host.site and not is_public(computer)]
        if len(sites) < 2 or any(len(site.hosts) > 1 or site is self.hub.host.site for site in sites):
            return False

        first_site, second_site = sites
        if 6 in first_site.versions and 6 in second_site.versions:
            return True
        if first_site.versions != (4,) or second_site.versions != (4,):
            return False
        if first_site.varies_port(WIREGUARD_PORT) or second_site.varies_port(WIREGUARD_PORT):
            return False
        return not (first_site.is_open and second_site.is_open)

    # --- the invariants

    def expect_healing(self) -> None:
        """Check that all pairs with a path can talk in time. Of each pair, the second end stays quiet until the first
        one has got through, because one packet from the right end repairs a tunnel."""
        cluster = self.cluster
        began_at = self.cluster.now
        limit_s = self.heal_after_clock_within_s if self._has_future_timestamp() else self.heal_within_s
        pairs = [self.rng.sample(pair, 2) for pair in combinations(self.running, 2) if self.has_path(*pair)]
        waiting = [[_Ping(first, second), _Ping(second, first)] for first, second in pairs]
        waiting += self._list_subnet_pings()

        while waiting := _drop_answered(waiting):
            if cluster.now >= began_at + limit_s:
                raise Fault(f"{cluster.now:.3f}: not healed: {'; '.join(str(pings[0]) for pings in waiting)}")
            for pings in waiting:
                pings[0].send()
            cluster.run(PING_INTERVAL_S / 2)

        cluster.report(f"healed after {cluster.now - began_at:.1f} s")
        cluster.recoveries.append((cluster.now - began_at, limit_s))

    def _has_future_timestamp(self) -> bool:
        return any(first.ignores_handshakes_of(second) for first, second in permutations(self.running, 2))

    def _list_subnet_pings(self) -> list[list[_Ping]]:
        gateways = [computer for computer in self.running if computer.routes]
        users = [computer for computer in self.running if computer.accepted and gateways]
        return [[_Ping(user, None)] for user in users if all(self.has_path(user, gateway) for gateway in gateways)]

    def expect_calm(self) -> None:
        """Check that a whole mesh settles: no problems, no needless relays, and then no lost pings."""
        cluster = self.cluster
        deadline = self.cluster.now + SETTLE_WITHIN_S
        if any(self.can_punch(*pair) for pair in self._once_blocked):
            deadline += PUNCH_REST_S  # the filter may have spoiled the only attempt of the round that could succeed

        pairs = list(permutations(self.computers, 2))
        calm_since = cluster.now
        while cluster.now < calm_since + HEAL_WITHIN_S:
            pings = [_Ping(*pair) for pair in pairs]
            large = {pair: _Ping(*pair, is_full_sized=True) for pair in pairs if self.has_narrow_line}
            for ping in (*pings, *large.values()):
                ping.send()
            cluster.run(self.ping_timeout_s + self.rng.uniform(0, 3))

            lost = (f"lost: {ping}" for ping in pings if not ping.replies)
            if complaints := [*lost, *self._list_blemishes(), *_list_size_blemishes(large)]:
                calm_since = cluster.now
                cluster.report(f"not calm yet: {complaints[0]}")
                if cluster.now > deadline:
                    raise Fault(f"{cluster.now:.3f}: not calm: {'; '.join(complaints)}")

    def _list_blemishes(self) -> Iterator[str]:
        for source, to in permutations(self.computers, 2):
            has_direct_path = self.is_direct(source, to) or self.can_punch(source, to)
            has_direct_path &= not (is_behind_narrow_line(source) or is_behind_narrow_line(to))
            if not has_udp(source, to):
                continue
            if source.describe_path(to) == "over TCP":
                yield f"{source.name} reaches {to.name} over TCP, although UDP works"
            elif has_direct_path and not source.describe_path(to).startswith("direct"):
                yield f"{source.name} reaches {to.name} {source.describe_path(to)}, but has a direct path"

        site = self.hub.host.site
        assert site is not None
        # Without hairpinning, and with nobody outside, the hub's name really leads nowhere, and looks like a typo.
        is_one_site = all(computer.host.site is site for computer in self.computers)
        is_name_dead = site.kind is not Kind.PUBLIC and not site.has_hairpin and is_one_site
        true_problems = [f"CONTACT_MISSING {DNS_NAME}"] if is_name_dead else []
        for computer in self.computers:
            for problem in computer.list_problems():
                if problem not in true_problems and not (self.has_narrow_line and problem.startswith(NO_WIDE_PATH)):
                    yield f"{computer.name} reports {problem}"

    # --- events

    def stop(self, computer: Computer) -> None:
        computer.stop()
        self.cluster.until(
            lambda: computer.life is None and computer.helper is None, within=STOP_WITHIN_S, what="a clean stop"
        )
        computer.power_off()

    def work(self) -> None:
        """Let some time pass, while users talk between hidden computers. Some carry on during the next event.
        Sometimes a quiet spell comes first, so that the event hits idle nodes."""
        if self._quiet_spells.random() < 0.3:
            self.cluster.run(UNTIL_IDLE_S)
        rng = self._routers_and_users
        now = self.cluster.underlay.now
        for source, to in permutations([computer for computer in self.running if not is_public(computer)], 2):
            if rng.random() < 0.3:
                Traffic(source, to, ends_at=now + rng.uniform(5, 60))
        self.cluster.run(self.rng.uniform(2, 30))

    def wait(self) -> None:
        self.cluster.run(self._draw_duration())

    def sleep(self, computer: Computer) -> None:
        """Suspend a computer, and wait until it has woken."""
        seconds = self._draw_duration()
        computer.suspend(seconds, has_kernel_wireguard=self.rng.random() < 0.5)
        self.cluster.run(seconds)

    def _draw_duration(self) -> float:
        """A fault lasts for a moment, until it is noticed, until gossip has forgotten the node, or until its tunnels
        are gone too."""
        (span,) = self.rng.choices([(0.5, 5), (5, 40), (70, 120), (320, 380)], weights=[6, 10, 3, 1])
        return self.rng.uniform(*span)

    def cut(self, is_cut: Callable[[Host, Host, Packet], bool]) -> None:
        self.internet.is_cut = is_cut

    def block(self, first: Computer, second: Computer, *, is_total: bool) -> None:
        """Drop everything between two computers, or only WireGuard's packets."""
        self.cluster.report(
            f"{'everything' if is_total else 'WireGuard'} between {first.name} and {second.name} is dropped"
        )
        self.blocked.append((first, second))
        self._once_blocked.append((first, second))

        def is_cut(sender: Host, receiver: Host, packet: Packet) -> bool:
            is_tunnel = WIREGUARD_PORT in (packet.source.port, packet.to.port)
            return {sender, receiver} == {first.host, second.host} and (is_total or is_tunnel)

        self.cut(is_cut)

    def narrow(self, site: Site, line: Line) -> None:
        self.cluster.report(f"site {self.sites.index(site) + 1} has {line}")
        site.line = line
        self.has_narrow_line = True

    def mend(self) -> None:
        self.cluster.report("the network is whole again")
        self.blocked.clear()
        self.cut(lambda *_: False)


class _Ping:
    """Pings from one computer to another by name, or to a host in the office if `to` is None."""

    def __init__(self, source: Computer, to: Computer | None, *, is_full_sized: bool = False) -> None:
        self.replies = 0
        self._source = source
        self._to = to
        self._is_full_sized = is_full_sized

    def send(self) -> None:
        source = self._source
        address = OFFICE[10] if self._to is None else source.resolve(self._to.name)
        if address is not None:
            if source.host.find_source(address) not in (None, source.overlay_addr):
                raise Fault(f"{self}: the packet leaves unencrypted")
            source.host.ping(address, self._count, is_full_sized=self._is_full_sized)

    def _count(self) -> None:
        self.replies += 1

    def __str__(self) -> str:
        source = self._source
        to = self._to
        if to is None:
            return f"{source.name} to the office"
        return f"{source.name} ({source.describe_path(to)}) to {to.name} ({to.describe_path(source)})"


def _drop_answered(groups: list[list[_Ping]]) -> list[list[_Ping]]:
    """Return the groups without the pings that have a reply, and without the groups that this leaves empty."""
    remaining = []
    for pings in groups:
        unanswered = [ping for ping in pings if not ping.replies]
        if unanswered:
            remaining.append(unanswered)
    return remaining


def _list_size_blemishes(pings: Mapping[Pair, _Ping]) -> Iterator[str]:
    """Yield where the reports of narrow paths disagree with these full-sized pings."""
    reporters = {source for source, _ in pings if _reports_narrow_path(source)}
    lost = {pair: ping for pair, ping in pings.items() if not ping.replies}
    for pair, ping in lost.items():
        if reporters.isdisjoint(pair):
            yield f"large packets are lost: {ping}"

    mistaken_reporters = reporters - {source for source, _ in lost}
    yield from sorted(f"{computer.name} reports a narrow path in vain" for computer in mistaken_reporters)


def _reports_narrow_path(computer: Computer) -> bool:
    return any(problem.startswith(NO_WIDE_PATH) for problem in computer.list_problems())


def is_behind_narrow_line(computer: Computer) -> bool:
    return computer.host.site is not None and computer.host.site.line != Line()


def describe(host: Host) -> str:
    return " ".join(map(str, host.addresses.values()))


def is_public(computer: Computer) -> bool:
    return computer.host.site is not None and bool(computer.host.site.list_public_addresses(computer.host))


def has_udp(first: Computer, second: Computer) -> bool:
    """Return whether no router between the two blocks UDP."""
    sites = {computer.host.site for computer in (first, second)}
    return len(sites) == 1 or not any(site is not None and site.blocks_udp for site in sites)


def reboot(world: World, computer: Computer) -> None:
    world.stop(computer)
    world.wait()
    computer.power_on()


def lose_power(world: World, computer: Computer) -> None:
    computer.power_off()
    world.wait()
    computer.power_on()


def stay_off(world: World, computer: Computer) -> None:
    """The others have to do without it, after a while in which they could learn each other's addresses."""
    world.cluster.run(HEAL_WITHIN_S)
    world.rng.choice([world.stop, Computer.power_off])(computer)
    world.expect_healing()
    computer.power_on()


def lose_agent(world: World, computer: Computer) -> None:
    """The agent crashes or is upgraded, and the service manager starts it again."""
    world.rng.choice([computer.kill_agent, computer.stop_agent])()
    is_over = lambda: computer.life is None and (computer.split or computer.helper is None)  # noqa: E731
    world.cluster.until(is_over, within=STOP_WITHIN_S, what="the agent stops")
    world.cluster.run(2)
    computer.power_on()


def lose_all_power(world: World, _: Computer) -> None:
    stop = world.rng.choice([world.stop, Computer.power_off])
    for computer in world.rng.sample(world.computers, len(world.computers)):
        stop(computer)
    for computer in world.rng.sample(world.computers, len(world.computers)):
        world.cluster.run(world.rng.uniform(0, 10))
        computer.power_on()


def _draw_home(world: World) -> Site:
    homes = [site for site in world.sites if site.kind is Kind.HOME]
    site = world.rng.choice(homes) if homes and world.rng.random() < 0.6 else world.add_site(Kind.HOME, (4,))
    if not site.hosts:
        site.blocks_udp = world.draw_udp_block()
        world.cluster.report(f"its router: {site}")
    return site


def suspend(world: World, computer: Computer) -> None:
    """The computer sleeps. A network manager takes its addresses away meanwhile, but static ones stay."""
    is_managed = world.rng.random() < 0.7
    if is_managed:
        computer.host.unplug()
        world.cluster.run(world.rng.uniform(0, 1))
    world.sleep(computer)
    if is_managed:
        world.cluster.run(world.rng.uniform(0, 5))
        computer.host.configure()


def roam(world: World, computer: Computer) -> None:
    """A laptop loses its addresses, and gets others on the next network: at once, after a while, or after a suspend."""
    site = _draw_home(world)
    computer.host.unplug()
    world.rng.choice([lambda: None, world.wait, partial(world.sleep, computer)])()
    site.plug_in(computer.host, world.rng.randint(10, 14))
    world.cluster.report(f"{computer.name} is at site {world.sites.index(site) + 1}: {describe(computer.host)}")


def move(world: World, computer: Computer) -> None:
    """A laptop is carried to another network, switched off or without noticing that it has left the first."""
    site = _draw_home(world)
    if world.rng.random() >= 0.7:
        world.stop(computer)
    world.cut(lambda sender, receiver, _: computer.host in (sender, receiver))
    world.wait()
    site.plug_in(computer.host, computer.host.number)
    world.cluster.report(f"{computer.name} is at site {world.sites.index(site) + 1}: {describe(computer.host)}")
    world.mend()
    computer.power_on()


def get_new_address(world: World, computer: Computer) -> None:
    """The provider gives the computer's site other public addresses."""
    site = computer.host.site
    assert site is not None
    site.renumber()
    world.update_dns()


def be_partitioned(world: World, computer: Computer) -> None:
    side = {computer.host, *(other.host for other in world.computers if world.rng.random() < 0.3)}
    world.cut(lambda sender, receiver, _: (sender in side) != (receiver in side))
    world.wait()
    world.mend()


def be_filtered(world: World, computer: Computer) -> None:
    """A firewall drops everything between the computer and another one, or only WireGuard's packets."""
    other = world.rng.choice([candidate for candidate in world.computers if candidate not in (computer, world.hub)])
    world.block(computer, other, is_total=world.rng.random() < 0.5)
    world.expect_healing()
    world.wait()
    world.mend()


def lose_or_regain_udp(world: World, computer: Computer) -> None:
    """The computer's network starts to block UDP, or stops. That may be undone after a while."""
    site = computer.host.site
    assert site is not None
    site.blocks_udp = not site.blocks_udp
    world.cluster.report(f"its router: {site}")
    if world.rng.random() < 0.5:
        world.wait()
        site.blocks_udp = not site.blocks_udp
        world.cluster.report(f"its router: {site}")


def boot_in_the_past(world: World, computer: Computer) -> None:
    """A board without a battery loses power, and its router may come back with another address."""
    computer.power_off()
    _set_clock_back(world, computer)
    if _is_in_a_home(world, computer) and world.rng.random() < 0.5:
        get_new_address(world, computer)
    world.wait()
    computer.power_on()


def step_clock_back(world: World, computer: Computer) -> None:
    """The clock is set back, or corrected after it was ahead. That only matters once the sessions have expired."""
    if world.rng.random() < 0.5:
        _set_clock_back(world, computer)
    else:
        computer.step_clock(3600)
        lose_power(world, computer)
        world.expect_healing()
        computer.step_clock(-3600)
    world.cluster.run(world.rng.choice([0, REJECT_AFTER_TIME_S]))


def restore_snapshot(world: World, computer: Computer) -> None:
    """The state file and the clock return to an earlier moment."""
    content = computer.disk.content
    taken_at = world.cluster.now
    world.cluster.run(REJECT_AFTER_TIME_S)
    world.expect_healing()
    computer.power_off()
    computer.disk.content = content
    computer.step_clock(int(taken_at - world.cluster.now))
    computer.power_on()


def _set_clock_back(world: World, computer: Computer) -> None:
    seconds = world.rng.choice([600, 3600, 5 * 3600, 30 * 86_400])
    world.cluster.report(f"its clock goes back by {seconds} s")
    computer.step_clock(-seconds)


def _can_travel(world: World, computer: Computer) -> bool:
    return world.knows_public_ipv4 and not is_public(computer)


def _is_in_a_home(world: World, computer: Computer) -> bool:
    site = computer.host.site
    return site is not None and site.kind is Kind.HOME and site is not world.hub.host.site


EVENTS: Final[dict[Callable[[World, Computer], None], Callable[[World, Computer], bool]]] = {
    reboot: lambda *_: True,
    lose_power: lambda *_: True,
    stay_off: lambda *_: True,
    lose_agent: lambda *_: True,
    lose_all_power: lambda world, computer: computer is world.hub,
    suspend: lambda *_: True,
    roam: _can_travel,
    move: _can_travel,
    get_new_address: lambda world, computer: world.has_dns_name or computer.host.site is not world.hub.host.site,
    be_partitioned: lambda *_: True,
    be_filtered: lambda world, computer: computer is not world.hub,
    lose_or_regain_udp: _is_in_a_home,
    boot_in_the_past: lambda *_: True,
    step_clock_back: lambda *_: True,
    restore_snapshot: lambda *_: True,
}
"""Each event, and which computers it can hit."""


def draw_event(world: World) -> tuple[Callable[[World, Computer], None], Computer]:
    """Return an event and the computer that it hits, which is the hub twice as often as any other."""
    choices = []
    for event, can_hit in EVENTS.items():
        choices += [(event, computer) for computer in world.computers if can_hit(world, computer)]
    event, computer = world.rng.choice([*choices, *(choice for choice in choices if choice[1] is world.hub)])
    world.cluster.report(f"{computer.name}: {event.__name__.replace('_', ' ')}")
    return event, computer


def maybe_narrow_a_line(world: World, rng: Random) -> None:
    """Now and then, give a site PPPoE, which is only too narrow for IPv6, or a line that is too narrow for both."""
    if rng.random() < 0.06:
        limit = rng.choice([1492, 1492, 1400])
        up, down = rng.choice([(limit, limit), (limit, 1500), (1500, limit)])
        world.narrow(rng.choice(world.sites), Line(up, down, reports=rng.random() < 0.2))


def second_day(cluster: Cluster) -> None:
    """A mesh across clouds, homes and both IP versions goes through everyday events, and nobody logs in."""
    live_a_day(World.draw(cluster))


def live_a_day(world: World) -> None:
    lines = Random(f"lines of {world.cluster.underlay.seed}")
    maybe_narrow_a_line(world, lines)
    world.set_up()
    for _ in range(4):
        maybe_narrow_a_line(world, lines)
        world.work()
        event, computer = draw_event(world)
        event(world, computer)
        world.expect_healing()
    world.expect_calm()
