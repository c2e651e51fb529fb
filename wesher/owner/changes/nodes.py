"""A change of one node's settings, and what that opens and closes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Final

from privhelper.bounds import Network
from wesher.common.config.changes import SETTABLE, Change
from wesher.common.config.guests import GuestAddress
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.policy.grants import FromGuest, Grant, Target
from wesher.common.policy.implied import describe_grants
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts, Values
from wesher.owner.fleet.gateways import add_implied, read_policy

_NAME_SETTINGS: Final = ("aliases", "split-dns")


@dataclass(frozen=True)
class NodeChange:
    """The `changes` that take a node from the `old` settings to the `new` ones.

    Each of the `changes` has one option with its `old` and `new` value, as text. The two values are the same if the
    setting merely starts or stops coming from the mesh file. `interpret` says what the node makes of its settings.
    """

    old: Settings
    new: Settings
    changes: Sequence[Change]
    interpret: Callable[[Settings], Policy] = field(default=Policy.of, compare=False)

    @classmethod
    def of(cls, settings: Settings, changes: Sequence[Change]) -> NodeChange:
        """Return the NodeChange in which the options in `changes` go from their old values to their new ones, and all
        other options keep the values that they have in `settings`."""
        old = settings | {change.option.env_var: change.old for change in changes}
        new = settings | {change.option.env_var: change.new for change in changes}
        return cls(old, new, changes)

    @classmethod
    def between(cls, old: Settings, new: Settings) -> NodeChange:
        return cls(old, new, old.diff(new))

    def on(self, node: Facts, inventory: Inventory) -> NodeChange:
        """Return the change with the effects that it has on this node's release."""
        return replace(self, interpret=partial(read_policy, node, inventory))

    @cached_property
    def before(self) -> Policy:
        return self.interpret(self.old)

    @cached_property
    def after(self) -> Policy:
        return self.interpret(self.new)

    @property
    def gains(self) -> Sequence[Grant]:
        return self.after.list_gains(since=self.before)

    @property
    def guest_gains(self) -> dict[Target, list[GuestAddress]]:
        return self.after.list_guest_gains(since=self.before)

    @property
    def losses(self) -> Sequence[Grant]:
        """Whatever undoing the change would gain."""
        return self.before.list_gains(since=self.after)

    @property
    def added_subnets(self) -> list[Network]:
        return [subnet for subnet in self.after.subnets if subnet not in self.before.subnets]

    @property
    def turns_filtering_off(self) -> bool:
        return self.after.turns_filtering_off(since=self.before)

    @property
    def opens_to_guests(self) -> bool:
        """Whether a node that leaves every port open gets its first guests."""
        return bool(self.after.guests) and not self.before.guests and self.after.is_wide_open


def find_missing_feature(node: Facts, policy: Policy, inventory: Inventory) -> str:
    """Return the words for something in the policy that the node's release can't enforce, or "" if there is nothing."""
    if policy.names_protocols and not node.knows_protocols:
        return "a rule that names a protocol, such as 53/udp"
    if policy.has_guest_with_two_hubs and not node.knows_second_hubs:
        return "a guest with two hubs"

    # wesher 1.0 may keep what its rules imply today, so that other changes don't have to wait for its upgrade.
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
    if unwanted:
        return f"rules that only open the gateway itself, and would also open {describe_grants(unwanted)}"
    return ""


def describe_too_old(name: str, feature: str) -> str:
    return f"its wesher is too old for {feature}; first run: wesher-owner upgrade {name} FILE"


def list_unknown_settings(node: Facts, settings: Settings) -> list[str]:
    """Return the names of the `settings` that have a value, but that the node's release lacks."""
    if node.knows_names:
        return []
    return [name for name in _NAME_SETTINGS if settings.get_explicit(name)]


def encode_settings(node: Facts, settings: Settings) -> Values:
    """Return the `settings` for a request to the node. It would refuse one that its release lacks, even if that is only
    to have its default."""
    unknown = [] if node.knows_names else [SETTABLE[name].env_var for name in _NAME_SETTINGS]
    return tuple((variable, text) for variable, text in settings.items() if text or variable not in unknown)
