"""What a gateway lets through that its rules don't show.

It may run wesher 1.0, whose rules imply others for its subnets (common/policy/implied.py). And a node may have an
address in one of those subnets, where its own rules don't apply, because the packets come from the local network.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.policy.grants import FromGuest, Grant
from wesher.common.policy.implied import describe_grants, implies_subnets, list_implied
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts, Member
from wesher.owner.fleet.guests import drop_guest_nets

_MAX_ADDRESSES: Final = 1024  # of one node, which may be hostile


def is_old_member(member: Member) -> bool:
    """Return whether the member runs wesher 1.0, or doesn't say."""
    return member.version is None or implies_subnets(member.version)


def list_implied_on(node: Facts | Member, policy: Policy, inventory: Inventory) -> Sequence[Grant]:
    """Return what the `policy` opens on this node only because its release is old."""
    is_old = not node.separates_subnets if isinstance(node, Facts) else is_old_member(node)
    return list_implied(policy.rules, list_open_subnets(node, policy, inventory)) if is_old else []


def list_open_subnets(node: Facts | Member, policy: Policy, inventory: Inventory) -> list[Network]:
    """Return the subnets that the policy advertises, apart from guests' networks, to which nobody can connect."""
    subnets = drop_guest_nets(policy.subnets, inventory)
    if isinstance(node, Facts) and node.guest_interface:
        return [subnet for subnet in subnets if subnet != node.guest_interface.net]
    return subnets


def add_implied(node: Facts | Member, policy: Policy, inventory: Inventory) -> Policy:
    """Return the policy that this node enforces if it is given that one."""
    implied = list_implied_on(node, policy, inventory)
    return _add_grants(policy, tuple(implied)) if implied else policy


def read_policy(node: Facts, inventory: Inventory, settings: Settings) -> Policy:
    """Return the policy that this node enforces with these settings."""
    return add_implied(node, Policy.of(settings), inventory)


@lru_cache(maxsize=256)  # so that equal gateways go on sharing their policy
def _add_grants(policy: Policy, grants: tuple[Grant, ...]) -> Policy:
    return replace(policy, rules=(*policy.rules, *(grant.to_rule() for grant in grants)))


def describe_implied(name: str, implied: Sequence[Grant], *, has_login: bool) -> str:
    """Return the warning about an old gateway. `name` must be safe to show."""
    fix = f"run: wesher-owner upgrade {name} FILE" if has_login else "install this release there"
    return f"{name} runs wesher 1.0, where rules without a destination also open {describe_grants(implied)}; {fix}"


def describe_implied_gains(node: Facts, policy: Policy, inventory: Inventory) -> str:
    """Return the words for what this policy would newly open on the node only because it runs wesher 1.0, or "".

    Such a node may keep what its rules imply today, so that other changes don't have to wait for its upgrade.
    """
    if not policy.subnets:  # they may have been set by hand
        policy = replace(policy, subnets=Policy.of(node.saved_settings).subnets)
    before = read_policy(node, inventory, node.saved_settings)
    after = add_implied(node, policy, inventory)
    if after is policy:
        return ""

    unwanted = []
    for subnet in policy.subnets:
        earlier = before if subnet in before.subnets else Policy.granting([])
        for gain in after.restrict_to(subnet).list_gains(since=earlier):
            if names := tuple(name for name in gain.names if not policy.allows(policy.interpret(name), gain.target)):
                unwanted.append(Grant(names, gain.target))
    for target, guests in after.list_guest_gains(since=before).items():
        if names := tuple(guest.name for guest in guests if not policy.allows(FromGuest(guest.name), target)):
            unwanted.append(Grant(names, target))
    if not unwanted:
        return ""
    return f"rules that only open the gateway itself, and would also open {describe_grants(unwanted)}"


class Resident(NamedTuple):
    """A node that has an `address` in a subnet."""

    name: str
    address: Address


class Residents:
    """Finds the nodes in a subnet by the addresses that they have reported. Members without a login report none."""

    def __init__(self, facts: Mapping[str, Facts]) -> None:
        self._names: dict[Address, list[str]] = {}
        for name, node in facts.items():
            addresses = [*node.addresses, *node.public_addresses][:_MAX_ADDRESSES]
            if not node.addresses and node.running and node.running.advertised_address and not node.running.is_hidden:
                addresses.append(node.running.advertised_address)  # wesher 1.0 reports no others
            for address in dict.fromkeys(addresses):
                self._names.setdefault(address, []).append(name)

    def find(self, gateway: str, network: Network) -> Iterator[Resident]:
        """Yield the nodes to which the gateway leads in `network`. At its own addresses, that is only itself."""
        for address, names in self._names.items():
            if address not in network:
                continue
            if gateway in names:
                yield Resident(gateway, address)
            else:
                yield from (Resident(name, address) for name in names)
