"""A change of one node's settings, and what that opens and closes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial

from privhelper.bounds import Network
from wesher.common.config.changes import Change
from wesher.common.config.guests import GuestAddress
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.policy.grants import Grant, Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.owner.fleet.gateways import read_policy


@dataclass(frozen=True)
class SettingsChange:
    """The `changes` that take a node from the `old` settings to the `new` ones.

    Each of the `changes` has one option with its `old` and `new` value, as text. The two values are the same if the
    setting merely starts or stops coming from the mesh file. `interpret` says what the node makes of its settings.
    """

    old: Settings
    new: Settings
    changes: Sequence[Change]
    interpret: Callable[[Settings], Policy] = field(default=Policy.of, compare=False)

    @classmethod
    def of(cls, settings: Settings, changes: Sequence[Change]) -> SettingsChange:
        """Return the change in which the options in `changes` go from their old values to their new ones, and all
        other options keep the values that they have in `settings`."""
        old = settings | {change.option.env_var: change.old for change in changes}
        new = settings | {change.option.env_var: change.new for change in changes}
        return cls(old, new, changes)

    @classmethod
    def between(cls, old: Settings, new: Settings) -> SettingsChange:
        return cls(old, new, old.diff(new))

    def on(self, node: Facts, inventory: Inventory) -> SettingsChange:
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
