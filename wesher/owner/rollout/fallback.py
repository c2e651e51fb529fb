"""Give each node that root can reach its interim settings, which only take access away, whatever is wrong elsewhere.

This is what `apply` falls back on when it can't make its whole change, and `revoke` when a hub doesn't answer. No node
waits for another, or for its agent.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from wesher.common.config.settings import Settings
from wesher.common.node_config.config import read_config
from wesher.common.node_config.requests import Request, list_requests
from wesher.common.policy.method import Method
from wesher.common.policy.narrowing import check_access_settings, leaves_open
from wesher.common.policy.policy import Policy
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import Apply, Facts, ReviewSettings
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.lockout import LockoutCheck
from wesher.owner.changes.plan import NodeChange
from wesher.owner.changes.rounds import Round
from wesher.owner.changes.settings import SettingsChange
from wesher.owner.fleet.gateways import list_implied_on
from wesher.owner.remote.session import check_mesh, read_roots_facts
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError, InContainer
from wesher.owner.rollout.sending import Sender
from wesher.owner.survey.review import UNREADABLE_SETTINGS

_MAX_RESTARTS: Final = 8  # at a time


@dataclass(eq=False)
class Fallback:
    """Narrows the settings of several nodes: first call `plan`, and then `carry_out`.

    select_wanted   given a node's facts, returns all the settings that it should have
    changes         those of the nodes that can narrow their settings
    left_open       the nodes that can't, or whose interim settings still allow more than the wanted ones
    """

    sender: Sender
    lockout_check: LockoutCheck
    select_wanted: Callable[[Facts], Settings]
    changes: dict[str, SettingsChange] = field(default_factory=dict)
    left_open: list[str] = field(default_factory=list)
    _restarting: list[str] = field(default_factory=list)  # those that can't make their change in place

    def plan(self, nodes: Iterable[Facts]) -> None:
        """Fill in the `changes` of these nodes. One that can't make its change is set aside in the session."""
        inventory = self.lockout_check.fleet.inventory
        for node in nodes:
            name = node.name.raw
            try:
                change = self._plan_node(node)
            except HostError as error:
                self._give_up(name, error)
                continue

            interim = change.interim.settings
            has_implied_rules = bool(list_implied_on(node, Policy.of(interim), inventory))
            if change.spared.admitted or has_implied_rules or leaves_open(interim, change.wanted.settings):
                self.left_open.append(name)
            settings_change = SettingsChange.between(change.present.settings, interim).on(node, inventory)
            if settings_change.changes:
                self.changes[name] = settings_change

        # The user must not be offered what a node will refuse.
        reviews, refusals = self.sender.session.try_each(self._ask_for_review, self.changes)
        self._restarting = [name for name, (_, review) in reviews.items() if (review.method or Method.NARROW).restarts]
        for name, refusal in refusals.items():
            self._give_up(name, refusal)
            del self.changes[name]

    def carry_out(self) -> None:
        def list_fresh_requests(host: Host) -> list[Request]:
            requests, review = self._ask_for_review(host)
            terminal.quote(host.name, review.warnings)
            return requests

        in_place = [name for name in self.changes if name not in self._restarting]
        self.sender.send(Round.FALL_BACK, in_place, list_fresh_requests)
        self.sender.send(Round.FALL_BACK, self._restarting, list_fresh_requests, limit=_MAX_RESTARTS)

    def _give_up(self, name: str, error: HostError) -> None:
        self.sender.session.add_failure(name, error)
        self.left_open.append(name)

    def _ask_for_review(self, host: Host) -> tuple[list[Request], protocol.SettingsReview]:
        """Have the node check its interim settings. Return the requests that put them in force, and the node's answer.
        Raises HostError if the node refuses.

        Its settings are read afresh, because older ones could reopen what a colleague has just closed.
        """
        node = read_roots_facts(host)
        change = self._plan_node(node)

        # A request stands for all that the mesh file has for the node, so it must also repeat the settings that the
        # node has from the file already, and that aren't changing.
        from_file = {variable: value for variable, value in node.settings if variable in node.from_file}
        values = tuple((from_file | _list_new_values(change)).items())
        cut_off = tuple(self.lockout_check.cut_off)  # from --cut-off: the logins that the user is prepared to lose
        logins = self.lockout_check.list_logins(node)

        # With the review's digest, the node refuses the request if it would no longer do what was reviewed.
        review = host.ask(
            ReviewSettings(values=values, cut_off=cut_off, own_logins=logins), protocol.SettingsReview, TEST_TIMEOUT_S
        )
        reviewed = Apply(values=values, cut_off=cut_off, own_logins=logins, digest=review.digest or "")
        return list_requests(node, change.present, change.interim, reviewed=reviewed), review

    def _plan_node(self, node: Facts) -> NodeChange:
        """Return the node's change of settings. Raises HostError if the interim ones would cut off one of our logins,
        if the node runs in containers or isn't in the mesh, or if its settings can't be read."""
        fleet = self.lockout_check.fleet
        name = node.name.raw
        if fleet.inventory.owners:
            check_mesh(self.sender.session.hosts[name], node, fleet.inventory)

        # If the saved access rules are invalid, the node still runs with its earlier ones, which only its agent can
        # report. So if `node` was read without the agent, fill in what the agent has said during the survey.
        present = read_config(node)
        if present.settings.is_invalid("allow"):
            if node.running is None and name in fleet.facts:
                node = replace(node, running=fleet.facts[name].running)
            rules_in_force = node.settings_in_force.get_explicit("allow")
            present = replace(present, settings=present.settings.with_values({"allow": rules_in_force}))

        wanted = replace(present, settings=self.select_wanted(node))
        try:
            check_access_settings(present.settings, wanted.settings)
        except ValueError:
            raise HostError(UNREADABLE_SETTINGS) from None
        spared = self.lockout_check.judge(node, wanted).spared
        change = NodeChange(name=name, now=fleet.now, present=present, wanted=wanted, spared=spared)

        new_values = _list_new_values(change)
        if new_values and (lockouts := self.lockout_check.judge(node, change.interim).lockouts):
            raise HostError(str(lockouts[0]))
        if new_values and node.is_container:
            variables = " ".join(f"{variable}={value}" for variable, value in new_values.items())
            raise InContainer(
                f"it runs in containers; to take access away, recreate both of wesher's with: {variables}"
            )
        return change


def describe_outcome(narrowed: Mapping[str, bool], left_open: Collection[str]) -> str:
    """Return a summary for a command that couldn't make its whole change: the nodes on which it has taken access away
    all the same, and those on which some may still be open. It is "" if there are neither.

    `narrowed` is the sender's result. The nodes in `left_open` may allow too much even if they have reached their
    targets.
    """
    missed = [name for name, has_reached in narrowed.items() if not has_reached]
    still_open = list(dict.fromkeys((*left_open, *missed)))
    closed = [name for name in narrowed if name not in still_open]

    lines = []
    if closed:
        lines.append(f"Access has been taken away on {abbreviate_list(closed, 20)} all the same.")
    if still_open:
        lines.append(f"Whatever should be closed on {abbreviate_list(still_open, 20)} may STILL be open.")
    return "\n".join(lines)


def _list_new_values(change: NodeChange) -> dict[str, str]:
    """Return the interim settings that differ from the present ones, by variable."""
    return {option.env_var: new for option, _, new in change.present.settings.diff(change.interim.settings)}
