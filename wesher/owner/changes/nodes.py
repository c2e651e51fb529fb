"""A change of one node's settings, and what that opens and closes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from privhelper.addressing import Network
from wesher.common.config.changes import SETTABLE, Change
from wesher.common.config.guests import GuestAddress
from wesher.common.config.settings import Settings
from wesher.common.policy.grants import Grant, Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts, Values

_NAME_SETTINGS: Final = ("aliases", "split-dns")


@dataclass(frozen=True)
class NodeChange:
    """The `changes` that take a node from the `old` settings to the `new` ones.

    Each of the `changes` has one option with its `old` and `new` value, as text. The two values are the same if the
    setting merely starts or stops coming from the mesh file.
    """

    old: Settings
    new: Settings
    changes: Sequence[Change]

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

    @cached_property
    def before(self) -> Policy:
        return Policy.of(self.old)

    @cached_property
    def after(self) -> Policy:
        return Policy.of(self.new)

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


def find_missing_feature(node: Facts, policy: Policy) -> str:
    """Return the words for something in the policy that the node's release can't enforce, or "" if there is nothing."""
    if policy.names_protocols and not node.knows_protocols:
        return "a rule that names a protocol, such as 53/udp"
    if policy.has_guest_with_two_hubs and not node.knows_second_hubs:
        return "a guest with two hubs"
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
