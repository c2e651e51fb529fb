"""What other firewalls do with connections that come out of the tunnels, and how much that matters.

Gossip, pings and WireGuard's counters say nothing about this. A firewall usually lets them pass, so the mesh looks
healthy although no service can be reached.

    the firewall certainly drops                    is
    anything, if no access rule opens this host     intended
    every port but wesher's own                     a problem; on a gateway, which has other traffic, a warning
    a port that an access rule names                a warning
    a port of the guests, but not for nodes         a warning
    most ports, if there are no access rules        worth a note when the node joins

host/ingress_rules.py reads the rules. wesher-owner gets the result from a node and may show it before a question, so it
has no field in which the node could put a sentence.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, Final, Literal, NamedTuple

from wesher.common.config.options import parse_interface
from wesher.common.config.ports import ALL_TRAFFIC, Ports
from wesher.common.findings import Finding, Severity, problem_from, warning_from
from wesher.common.firewalls.foreign_rules import EVERY_PORT
from wesher.common.parsing.fields import Subnet, make_pattern_validator
from wesher.common.policy.grants import Grant
from wesher.common.policy.policy import Policy
from wesher.common.ranges import Ranges, intersect_ranges, subtract_ranges
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import abbreviate_list

Opener = Literal["ufw", "ufw-prepend", "firewalld", "firewalld-source", "iptables", "nft"]
"""The program that opens a chain, and the form of its command."""

Word = Annotated[str, make_pattern_validator(r"[A-Za-z0-9_./-]{1,64}")]

_DHCP_CLIENT_PORTS: Final = ((68, 68), (546, 546))  # which ufw always opens

_UNSAVED: Final = "  # until a reload, unless you save your rules"
_RELOAD: Final = " && sudo firewall-cmd --reload"
_RICH_RULE: Final = (
    "sudo firewall-cmd --permanent --zone={zone} --add-rich-rule='rule family=ipv{net.version} source address={source} "
    "destination address={net}"
)
_RICH_PORT_RULE: Final = _RICH_RULE + " port port={port} protocol=tcp accept'" + _RELOAD


class _Wording(NamedTuple):
    name: str
    open_all: str
    open_port: str


_WORDINGS: Final = {
    "ufw": _Wording(
        "ufw",
        "sudo ufw allow in on {interface}",
        "sudo ufw allow in on {interface} to any port {port} proto tcp",
    ),
    # ufw skips a rule that it has further down, or with another action, and `from` makes this a different one.
    "ufw-prepend": _Wording(
        "ufw",
        "sudo ufw prepend allow in on {interface} from {source}",
        "sudo ufw prepend allow in on {interface} from {source} to any port {port} proto tcp",
    ),
    "firewalld": _Wording(
        "firewalld",
        "sudo firewall-cmd --permanent --zone=trusted --change-interface={interface}" + _RELOAD,
        _RICH_PORT_RULE,
    ),
    # A zone that has the overlay net among its sources takes precedence over that of the interface.
    "firewalld-source": _Wording("firewalld", _RICH_RULE + " accept'" + _RELOAD, _RICH_PORT_RULE),
    "iptables": _Wording(
        "iptables",
        "sudo {family} -t {table} -I {chain} -i {interface} -j ACCEPT" + _UNSAVED,
        "sudo {family} -t {table} -I {chain} -i {interface} -p tcp --dport {port} -j ACCEPT" + _UNSAVED,
    ),
    "nft": _Wording(
        "nftables",
        "sudo nft insert rule {family} {table} {chain} iifname {interface} accept" + _UNSAVED,
        "sudo nft insert rule {family} {table} {chain} iifname {interface} tcp dport {port} accept" + _UNSAVED,
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Firewall:
    """One input chain, with the ports that it certainly drops. For iptables, the `family` is the program."""

    manager: Opener
    family: Literal["inet", "ip", "ip6", "iptables", "ip6tables", "iptables-legacy", "ip6tables-legacy"]
    table: Word
    chain: Word
    zone: Word | None = None  # the one to which firewalld sends the tunnels' traffic
    tcp: Ranges
    udp: Ranges
    source: Subnet | None = None  # a network of guests, if this isn't about the nodes

    @property
    def name(self) -> str:
        return _WORDINGS[self.manager].name

    @property
    def drops_most_tcp_ports(self) -> bool:
        return _is_majority(self.tcp)

    def select_closed(self, ports: Ports) -> Ports:
        """Return those of an access rule's `ports` that count as closed.

        For a port without a protocol, TCP is assumed, unless the firewall drops UDP by default and has opened the port
        for it on purpose.
        """
        closed_if_unnamed = intersect_ranges(self.tcp, self.udp) if _is_majority(self.udp) else self.tcp
        closed = {"": closed_if_unnamed, "tcp": self.tcp, "udp": self.udp}
        return Ports.union(some & Ports.of(closed[protocol]) for protocol, some in ports.group_by_protocol().items())


@dataclass(frozen=True, slots=True, kw_only=True)
class Ingress:
    """The firewalls between one mesh's `interface` and this host's programs. `own_ports` are wesher's."""

    interface: Annotated[str, parse_interface]
    net: Subnet
    own_ports: Ranges
    firewalls: tuple[Firewall, ...] = ()
    against_guests: tuple[Firewall, ...] = ()  # with only those TCP ports that they should reach, and that nodes can
    is_readable: bool = True
    drops_replies: bool = False  # whether an output chain keeps this host from answering at all

    def judge(
        self,
        policy: Policy,
        *,
        has_owner: bool,
        is_gateway: bool,
        asserted: Iterable[Grant] = (),
        is_in_force: bool = True,
    ) -> Iterator[Finding]:
        """Yield a finding, whose text includes the fix, for traffic that this host's firewalls drop but shouldn't.

        policy         this node's, which says what should get through
        asserted       the mesh file's must-allow assertions, whose ports are checked like those of the rules
        has_owner      whether the mesh has an owner; like `is_gateway`, it affects how a closed firewall is reported
        is_in_force    whether the node already enforces `policy`; if not, no fix suggests relying on it
        """
        if self.drops_replies:
            yield problem_from(Fault.OUTPUT_CLOSED(interface=self.interface, version=self.net.version))

        wanted = Policy.granting([*policy.grants, *asserted])
        if not wanted.exposed_ports:  # no node is meant to reach this host
            return
        if not self.is_readable:
            yield warning_from(Fault.INGRESS_UNKNOWN())

        in_force = policy if is_in_force else Policy()
        for diagnosis in self.find_closed_to_guests(in_force):
            yield warning_from(diagnosis)

        for firewall in self.firewalls:
            values = {"firewall": firewall.name, "open_ingress": self.explain_opening(firewall, in_force)}
            open_tcp_ports = subtract_ranges(EVERY_PORT, (*firewall.tcp, *self.own_ports))
            open_udp_ports = subtract_ranges(EVERY_PORT, (*firewall.udp, *self.own_ports, *_DHCP_CLIENT_PORTS))
            closed_named_ports = firewall.select_closed(wanted.named_ports)

            if not open_tcp_ports and not open_udp_ports:
                unless = ""
                if has_owner and not is_gateway:
                    unless = "if that is intended, give it the setting allow=none; otherwise, "
                closed = Fault.INGRESS_CLOSED(unless=unless, **values)
                yield warning_from(closed) if is_gateway else problem_from(closed)
            elif closed_named_ports:
                yield warning_from(Fault.ALLOWED_PORT_CLOSED(ports=_describe(closed_named_ports), **values))
            elif firewall.drops_most_tcp_ports and wanted.exposed_ports == ALL_TRAFFIC:
                ports = f"TCP {_describe(Ports.of(open_tcp_ports))}" if open_tcp_ports else "some UDP ports"
                yield Finding(Severity.NOTE, str(Fault.INGRESS_LIMITED(ports=ports, **values)))

    def find_closed_to_guests(self, policy: Policy) -> Iterator[Diagnosis]:
        """Yield a diagnosis for each firewall in `against_guests`, in the same order."""
        for firewall in self.against_guests:
            yield Fault.GUEST_INGRESS_CLOSED(
                firewall=firewall.name,
                ports=_describe(Ports.of(firewall.tcp)),
                address=firewall.source,
                open_ingress=self.explain_opening(firewall, policy),
            )

    def find_closed_gossip(self, cluster_port: int) -> Iterator[Diagnosis]:
        """Yield a fault for each firewall that closes the cluster port to the tunnels. A node behind NAT needs that
        port, whatever its access rules are."""
        for firewall in self.list_dropping(cluster_port):
            command = self._fill_in(_WORDINGS[firewall.manager].open_port, firewall, cluster_port)
            yield Fault.GOSSIP_INGRESS_CLOSED(firewall=firewall.name, port=cluster_port, command=command)

    def list_dropping(self, tcp_port: int) -> list[Firewall]:
        """Return the firewalls that certainly drop the nodes' connections to this port."""
        return [firewall for firewall in self.firewalls if _includes(firewall.tcp, tcp_port)]

    def explain_opening(self, firewall: Firewall, policy: Policy, port: int | None = None) -> str:
        """Return how to let the tunnels' traffic through. The text ends with the command for the whole interface."""
        _, open_all, open_port = _WORDINGS[firewall.manager]
        if policy.is_wide_open:
            fix = (
                f"to open one port to the mesh, run `{open_port}`; to let every node reach every port, since no "
                f"access rules restrict them now, run: {open_all}"
            )
        else:
            fix = f"to leave the filtering to wesher's access rules, run: {open_all}"
        return self._fill_in(fix, firewall, port)

    def _fill_in(self, fix: str, firewall: Firewall, port: int | None) -> str:
        """Return the template `fix` with its placeholders replaced."""
        return fix.format(
            interface=self.interface,
            net=self.net,
            source=firewall.source or self.net,
            port=port or "PORT",
            family=firewall.family,
            table=firewall.table,
            chain=firewall.chain,
            zone=firewall.zone,
        )


def _includes(ports: Ranges, port: int) -> bool:
    return any(first <= port <= last for first, last in ports)


def _is_majority(ports: Ranges) -> bool:
    """Return whether a firewall that drops these ports does so by default."""
    return sum(last - first + 1 for first, last in ports) > 1 << 15


def _describe(ports: Ports) -> str:
    """Like `Ports.describe`, but shorten a long list."""
    return ports.describe() if len(ports) == 1 else f"ports {abbreviate_list(list(map(str, ports)))}"
