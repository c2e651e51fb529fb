"""Other firewalls on this host that drop forwarded packets or guests' DNS queries, and the commands that open them.

A packet has to pass every program's tables. wesher changes only its own, and leaves the rest to the administrator.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.firewalls.foreign_rules import BaseChain, Packet, is_dropped
from wesher.common.firewalls.managers import Manager, recognize
from wesher.common.service.systemd import has_systemd
from wesher.gateway.foreign_tables import read_base_chains
from wesher.gateway.rules import NAMES_PORT, get_family
from wesher.gateway.system import VERSIONS


class _Opening(NamedTuple):
    """The commands that open a firewall, and whether it saves them, so that they outlast a reload and a reboot.

    `sender_command` is repeated for each mesh or guest, and `entering_command` for each network in --forward-from,
    between `first_commands` and `last_commands`. Most firewalls would drop the replies too, which the last commands let
    through.
    """

    sender_command: str
    entering_command: str = ""
    first_commands: Sequence[str] = ()
    last_commands: Sequence[str] = ()
    is_saved: bool = False


_POLICY: Final = "firewall-cmd --permanent --policy=wesher"
_RELOAD: Final = "firewall-cmd --reload"

_FORWARD_OPENINGS: Final = {
    Manager.FIREWALLD: _Opening(
        _POLICY + " --add-rich-rule='rule family=ipv{version} source address={source} accept'",
        _POLICY + " --add-rich-rule='rule family=ipv{version} source address={source} "
        "destination address={destination} accept'",
        first_commands=(
            "firewall-cmd --permanent --new-policy=wesher",
            f"{_POLICY} --add-ingress-zone=ANY",
            f"{_POLICY} --add-egress-zone=ANY",
        ),
        last_commands=(_RELOAD,),
        is_saved=True,
    ),
    Manager.DOCKER: _Opening(
        "{iptables} -I DOCKER-USER -i {interface} -j ACCEPT",
        "{iptables} -I DOCKER-USER -s {source} -o {interface} -j ACCEPT",
        last_commands=("{iptables} -I DOCKER-USER -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",),
    ),
    Manager.UFW: _Opening(
        "ufw route allow in on {interface}", "ufw route allow out on {interface} from {source}", is_saved=True
    ),
    Manager.IPTABLES: _Opening(
        "{iptables} -I FORWARD -i {interface} -j ACCEPT",
        "{iptables} -I FORWARD -s {source} -o {interface} -j ACCEPT",
        last_commands=("{iptables} -I FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",),
    ),
    Manager.NFT: _Opening(
        "nft insert rule {chain} iifname {interface} accept",
        "nft insert rule {chain} {family} saddr {source} oifname {interface} accept",
        last_commands=("nft insert rule {chain} ct state established,related accept",),
    ),
}

_DOCKER_UNITS: Final = tuple(f"{prefix}/systemd/system/docker.service" for prefix in ("/etc", "/lib", "/usr/lib"))
_DOCKER_DROP_INS: Final = "/etc/systemd/system/docker.service.d"

_INPUT_OPENINGS: Final = {
    # firewalld accepts whatever was redirected, unless it has StrictForwardPorts=yes. Then it only accepts the ports
    # that it redirects too, over any protocol, and no other kind of rule has a say.
    # That mode needs nftables 1.0.7.
    Manager.FIREWALLD: _Opening(
        "firewall-cmd --permanent --add-rich-rule='rule family=ipv{version} destination address={destination} "
        f"forward-port port=53 protocol=udp to-port={NAMES_PORT}'",
        last_commands=(_RELOAD,),
        is_saved=True,
    ),
    Manager.UFW: _Opening(f"ufw allow in on {{interface}} to any port {NAMES_PORT}", is_saved=True),
    Manager.IPTABLES: _Opening("{iptables} -I INPUT -i {interface} -m conntrack --ctstate DNAT -j ACCEPT"),
    Manager.NFT: _Opening("nft insert rule {chain} iifname {interface} ct status dnat accept"),
}

_HOOKS: Final = {
    "forward": ("forwarded packets", _FORWARD_OPENINGS),
    "input": ("the guests' DNS queries", _INPUT_OPENINGS),
}
"""What passes each hook, and how to let it through."""

_NAMES: Final = {Manager.DOCKER: "Docker", Manager.UFW: "ufw"}
"""The managers whose table isn't named after them."""


class Flow(NamedTuple):
    """Connections from a mesh or a guest, which arrive at `interface`, to a `destination` behind `out_interfaces`.
    With the `hook` "input", they are queries for the guests' name server. One that `is_entering` goes the other way:
    it comes from a network behind `out_interfaces`, and leaves through the mesh's `interface`."""

    interface: str
    source: Network
    destination: Network
    out_interfaces: frozenset[str]
    hook: str = "forward"
    is_entering: bool = False

    def list_packets(self) -> Sequence[Packet]:
        """Return the first packet, and its reply if that passes the same hook."""
        tunnel = frozenset([self.interface])
        if self.hook == "input":
            ports = ((NAMES_PORT, NAMES_PORT),)
            query = Packet(
                tunnel, self.out_interfaces, self.source, self.destination, "new", "udp", ports, is_redirected=True
            )
            return (query,)

        near, far = (self.out_interfaces, tunnel) if self.is_entering else (tunnel, self.out_interfaces)
        first = Packet(near, far, self.source, self.destination, "new")
        reply = Packet(far, near, self.destination, self.source, "established")
        return (first, reply)


class Blocker(NamedTuple):
    """The flows that one table drops. `warning` names the table and the fix."""

    flows: Sequence[Flow]
    warning: str


def find_blockers(flows: Sequence[Flow]) -> Iterator[Blocker]:
    """Yield each table that drops some of the flows. Raises ListingError if the firewall's rules can't be read."""
    for version in VERSIONS:
        version_flows = [flow for flow in flows if flow.destination.version == version]
        if not version_flows:
            continue

        hooks = sorted({flow.hook for flow in version_flows})
        for base in read_base_chains(version, hooks):
            dropped_flows = [flow for flow in version_flows if _drops_flow(base, flow)]
            if dropped_flows:
                yield Blocker(dropped_flows, _make_warning(version, base, dropped_flows))


def _drops_flow(base: BaseChain, flow: Flow) -> bool:
    """Return whether the chain certainly drops the flow's first packet or the reply."""
    if flow.hook != base.hook:
        return False
    return any(is_dropped(base.chains, base.name, base.policy, packet) for packet in flow.list_packets())


def _make_warning(version: int, base: BaseChain, flows: Sequence[Flow]) -> str:
    """Return a warning that names the chain's table, and the commands that let the `flows` through."""
    traffic, openings = _HOOKS[base.hook]
    manager = recognize(base)
    opening = openings[manager]

    commands = list(opening.first_commands)
    if any(name.endswith("policy_wesher") for name in base.chains):  # firewalld would refuse to make it again
        commands = []
    iptables = base.program if base.table == "filter" else f"{base.program} -t {base.table}"
    chain = f"{base.family} {base.table} {base.name}"
    values = {"version": version, "family": get_family(version), "chain": chain, "iptables": iptables}
    for flow in flows:
        template = opening.entering_command if flow.is_entering else opening.sender_command
        interface = shlex.quote(flow.interface)
        commands.append(
            template.format(**values, interface=interface, source=flow.source, destination=flow.destination)
        )
    commands += [command.format(**values) for command in opening.last_commands]
    commands = list(dict.fromkeys(commands))

    fix = " && ".join(f"sudo {command}" for command in commands)
    if manager is Manager.DOCKER and _can_repeat_after_docker(flows):
        fix += f" && {_format_docker_drop_in(commands)}"
    elif not opening.is_saved:
        fix += "  # until the next reload or reboot, unless you add it to your saved rules"

    if "legacy" in base.program:
        problem = f"table {base.table} of {base.program} drops {traffic}"
    else:
        problem = f"table {base.family} {base.table} drops {traffic}"
    if manager in _NAMES:
        problem += f", probably {_NAMES[manager]}'s"
    return f"{problem}; run: {fix}"


def _can_repeat_after_docker(flows: Sequence[Flow]) -> bool:
    """Return whether Docker is a service of systemd here, and no interface has a name that a unit would misread."""
    has_plain_names = all(shlex.quote(flow.interface) == flow.interface for flow in flows)
    return has_plain_names and has_systemd() and any(map(os.path.exists, _DOCKER_UNITS))


def _format_docker_drop_in(insertions: Sequence[str]) -> str:
    """Return the commands that make each start of Docker repeat these commands of iptables, unless their rule exists.

    Docker never empties the chain DOCKER-USER, but nothing saves it either. The file is appended to, because it may
    have the rules of another mesh. A rule that fails doesn't keep Docker from starting.
    """
    lines = ["[Service]"]
    for insertion in insertions:
        insert = insertion.replace(" -I ", " -w -I ", 1)
        check = insertion.replace(" -I ", " -w -C ", 1)
        lines.append(f'ExecStartPost=-sh -c "{check} 2>/dev/null || {insert}"')
    write = f"printf '%s\\n' {shlex.join(lines)} | sudo tee -a {_DOCKER_DROP_INS}/wesher.conf"
    return f"sudo mkdir -p {_DOCKER_DROP_INS} && {write} && sudo systemctl daemon-reload"
