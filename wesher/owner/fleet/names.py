"""The aliases and split domains that the nodes have, and those of the mesh file that can't work."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.common.config.names import SplitDomain, describe_target
from wesher.common.config.options import DNS_PORT
from wesher.common.config.patterns import PatternIndex
from wesher.common.config.ports import Ports
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import matches, suggest
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import FromNode, Target
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import abbreviate_list
from wesher.warden.options import Alias
from wesher.warden.rules import covers


class NameInUse(NamedTuple):
    """An alias or a split domain, and the `nodes` on which it has an effect, for themselves or their guests."""

    entry: Alias | SplitDomain
    nodes: Sequence[str]

    @property
    def name(self) -> str:
        return self.entry.name if isinstance(self.entry, Alias) else f"*.{self.entry.domain}"

    @property
    def target(self) -> str:
        if isinstance(self.entry, Alias):
            return describe_target(self.entry)
        return f"the DNS server at {' or '.join(map(str, self.entry.resolvers))}"

    @property
    def node(self) -> str:
        """The node that it stands for, or ""."""
        return self.entry.node if isinstance(self.entry, Alias) else ""

    @property
    def addresses(self) -> Sequence[Address]:
        """The hosts in subnets that it leads to."""
        if isinstance(self.entry, SplitDomain):
            return self.entry.resolvers
        return [self.entry.address] if self.entry.address else []


def list_effective(settings: Settings) -> list[Alias | SplitDomain]:
    """Return a node's aliases and split domains, without those that lead into a subnet to which it has no route."""
    subnets = [*settings.list_subnets("accept-routes"), *settings.list_subnets("routes")]
    aliases = [alias for alias in settings.aliases if alias.address is None or covers(subnets, alias.address)]
    domains = [split for split in settings.split_dns if any(covers(subnets, address) for address in split.resolvers)]
    return [*aliases, *domains]


def list_names_in_use(facts: Mapping[str, Facts]) -> list[NameInUse]:
    """Return what the running nodes among `facts` have. A name that means two things is listed twice."""
    nodes_by_entry: dict[Alias | SplitDomain, list[str]] = {}
    for name, node in facts.items():
        if node.running is not None:
            for entry in list_effective(node.settings_in_force):
                nodes_by_entry.setdefault(entry, []).append(name)
    return [NameInUse(entry, nodes) for entry, nodes in nodes_by_entry.items()]


def describe_idle_names(file: MeshFile, names: Collection[str]) -> Iterator[str]:
    """Yield a warning for each alias or split domain of the file that leads nowhere, given the `names` of the mesh's
    nodes and the patterns of its tokens."""
    known_names = [*file.inventory.nodes, *names]
    nodes = PatternIndex([(known_names, True)])
    unknown = [alias for alias in file.aliases.values() if alias.node and not nodes.find(alias.node)]
    if unknown:
        fix = suggest(unknown[0].node, known_names)
        texts = [f"{alias.name}={alias.node}" for alias in unknown]
        yield f"no node is known yet for the alias {abbreviate_list(texts)}{fix}"

    accepted = []
    resolvers: list[Address] = []
    for section in file.sections:
        settings = Settings().with_values(section.values)
        accepted += settings.list_subnets("accept-routes")
        resolvers += [address for split in settings.split_dns for address in split.resolvers]

    subnets = {*accepted, *file.advertised_subnets}
    hosts = {alias.address: f"the alias {alias.name}" for alias in file.aliases.values() if alias.address}
    for address, use in (hosts | dict.fromkeys(resolvers, "split-dns")).items():
        if not covers(subnets, address):
            yield f"{use} has no effect, because {address} is in no subnet of the file's routes or accept-routes"

    if resolvers:
        yield from _describe_closed_resolvers(file)


def _describe_closed_resolvers(file: MeshFile) -> Iterator[str]:
    """Yield a warning for each gateway whose rules keep a node from the resolvers that it is to ask."""
    # A pattern is only checked until the file lists a node for it, whose own section may have the rule.
    listed = file.inventory.nodes
    patterns = [name for gateways in file.advertised_subnets.values() for name in gateways if name.endswith("*")]
    filled_patterns = {pattern for pattern in patterns if any(matches([pattern], name) for name in listed)}

    shut_out: dict[tuple[str, Address], list[str]] = {}
    for node in listed:
        settings = file.select_written(node)
        policy = file.select_policy(node)
        for address in dict.fromkeys(address for split in settings.split_dns for address in split.resolvers):
            if covers(settings.direct_subnets, address):
                continue
            target = Target(Ports.one(DNS_PORT, "udp"), ip_network(address))
            for subnet, gateways in file.advertised_subnets.items():
                used_gateways = [name for name in gateways if address in subnet and policy.may_route(subnet, name)]
                for gateway in used_gateways:
                    if gateway not in filled_patterns and not file.select_policy(gateway).allows(
                        FromNode(node), target
                    ):
                        shut_out.setdefault((gateway, address), []).append(node)

    for (gateway, address), nodes in shut_out.items():
        destination = f"[{address}]" if address.version == 6 else address
        yield (
            f"the rules of {gateway} keep {abbreviate_list(nodes)} from the resolver of split-dns; add "
            f'"{"+".join(nodes)}:{destination}:{DNS_PORT}" to allow in the section of {gateway}'
        )
