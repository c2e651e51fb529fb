"""`plan` and `apply`. Each node gets only its own settings, tries them, and rolls back by itself if they cut it off.

A mistake that one node finds, or a node that fails, stops the change everywhere. But that must never leave access open
which the file takes away. So the run then falls back on *closing*, which is only the part of the change that takes
access away (closing.py), and fails afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import NamedTuple, NoReturn

from wesher.common.config.changes import BY_VARIABLE, Change
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.rpc.protocol import Apply, Done, Facts, GetPlan, Plan, Running
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.hubs import ServingPlan
from wesher.owner.changes.lockout import LockoutGuard
from wesher.owner.changes.turns import choose_turn, list_redundant_groups
from wesher.owner.fleet import census
from wesher.owner.fleet.census import find_approved_keys, list_tokens
from wesher.owner.fleet.drift import find_deviations, list_setting_drift, select_changes
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guest_routes import describe_unrouted_subnets
from wesher.owner.fleet.guests import drop_guest_nets, make_request
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, Selection, list_logins
from wesher.owner.remote.session import Session, check_mesh
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, TEST_TIMEOUT_S, Host, HostError, Unreachable
from wesher.owner.rollout.closing import Closing, describe_outcome
from wesher.owner.rollout.exits import Exits
from wesher.owner.rollout.guest_keys import GuestKeys
from wesher.owner.rollout.hubs import Serving, make_change_table
from wesher.owner.rollout.tunnels import MAX_RETRIES, TunnelWatch, reporting_losses
from wesher.owner.survey.endpoints import verify_endpoints
from wesher.owner.survey.members import MemberCheck, check_members
from wesher.owner.terminal import noting
from wesher.owner.views import effects, firewalls


class NodePlan(NamedTuple):
    """What a node was asked to plan, its answer, and the change of its settings that follows from that."""

    request: GetPlan
    answer: Plan
    update: effects.Update


class Withdrawal(NamedTuple):
    """The nodes that have taken something away from guests, and those on which a guest keeps what it should lose."""

    done: Sequence[str]
    unfinished: Sequence[str]


@dataclass(eq=False)
class Rollout:
    """Brings the selected nodes into line with a mesh file: call `prepare`, `confirm`, `carry_out` and `require_match`.

    Once it has been planned, `file` lacks the sections of any guests that are revoked.
    """

    project: Project
    session: Session
    file: MeshFile
    selection: Selection
    cut_off: Sequence[str]
    edited_guests: Collection[str] = ()  # those that the command itself adds or removes
    may_fall_back: bool = True  # whether to take access away even if the rest of the change can't be made
    released: Collection[str] = ()  # the former public addresses that the exit nodes may forget
    facts: dict[str, Facts] = field(default_factory=dict)  # of a node that has failed, only what root can tell
    plans: Mapping[str, NodePlan] = field(default_factory=dict)  # of the nodes that differ from the file
    obstacles: list[str] = field(default_factory=list)  # errors that forbid any change but taking access away
    applied: list[str] = field(default_factory=list)  # the nodes that have kept their new settings
    members: MemberCheck = field(init=False)
    keys: GuestKeys = field(init=False)
    serving: Serving = field(init=False)
    exits: Exits = field(init=False)
    guard: LockoutGuard = field(init=False)

    def __post_init__(self) -> None:
        self.members = MemberCheck(self.file)
        self.keys = GuestKeys(self.session, KeyCopies.find(self.project.key, self.file.inventory))
        self.serving = Serving(self.session, self.file, self.keys)
        self.exits = Exits(self.session, self.file)

    @classmethod
    def of_edit(
        cls, project: Project, session: Session, old: MeshFile, new: MeshFile, cut_off: Sequence[str] = ()
    ) -> Rollout:
        """Return a rollout of the `new` file, in which guests were added or removed, to the nodes that this affects."""
        old_guests = old.inventory.guests
        new_guests = new.inventory.guests
        edited_guests = []
        serving_nodes = set()
        for name, entry in {**old_guests, **new_guests}.items():
            if old_guests.get(name) != new_guests.get(name):
                edited_guests.append(name)
                serving_nodes.add(entry.via)

        def is_affected(node: str) -> bool:
            return node in serving_nodes or old.select(node) != new.select(node)

        selection = _select_affected(new.inventory, is_affected)

        # If adding a guest fails, the rollout just stops. If removing one fails, it must still take access away.
        is_addition = any(name not in old_guests for name in new_guests)
        return cls(project, session, new, selection, cut_off, edited_guests, may_fall_back=not is_addition)

    @classmethod
    def of_new_key(
        cls, project: Project, session: Session, file: MeshFile, node: str, cut_off: Sequence[str]
    ) -> Rollout:
        """Return a rollout to just this serving node, if it has a login."""
        selection = _select_affected(file.inventory, lambda name: name == node)
        guests = file.inventory.list_guests_of(node)
        return cls(project, session, file, selection, cut_off, edited_guests=guests, may_fall_back=False)

    @property
    def nodes(self) -> dict[str, Running]:
        return census.list_running(self.facts)

    @property
    def names(self) -> list[str]:
        return census.list_names(self.nodes.values(), self.file.inventory)

    @property
    def containers(self) -> list[str]:
        """The nodes that differ from the file, but run in containers, and so can't change their own settings."""
        return [name for name, plan in self.plans.items() if plan.answer.digest is None]

    @property
    def settable(self) -> list[str]:
        """The nodes that differ from the file, and can change their own settings."""
        return [name for name, plan in self.plans.items() if plan.answer.digest is not None]

    @property
    def _is_guest_edit(self) -> bool:
        """Whether this rollout is for a command that edits some guests, rather than for the whole file."""
        return bool(self.edited_guests)

    def plan(self, chosen: Collection[str]) -> None:
        """Work out what the file would change on the `chosen` nodes, and show any warnings about that.

        The results go into `plans` for the settings, `serving` and `exits` for the guests, and `members` for the nodes
        without a login. Raises CommandError if an assertion in the file matches no node.
        """
        self._gather_facts()
        history = GuestHistory.pool(self.facts, self.project.list_revoked_guests(self.file.inventory))
        node_names = self.names
        names_and_tokens = node_names + list_tokens(self.nodes.values(), self.file.inventory)
        if not self._is_guest_edit:
            self._check_assertions(names_and_tokens, history)

        self.guard = LockoutGuard.observe(self.session, self.file.inventory, self.facts, self.cut_off)
        self._leave_out_revoked(history)
        self._plan_serving(chosen, history)

        # Ask about the members without a login now. The change may restart the nodes that we ask, and right after a
        # restart, a node may wrongly report a member as offline.
        self.members = check_members(self.session, self.file, self.facts, self.selection)

        non_relays = self._list_non_relays(node_names)
        ask_for_plan = partial(self._ask_for_plan, non_relays=non_relays)
        all_plans = self.session.each("planning", ask_for_plan, chosen)
        self.plans = {name: plan for name, plan in all_plans.items() if plan.update.changes}

        self.exits = Exits(self.session, self.file, self.released)
        self.exits.plan(self.facts, chosen, self.guard)
        self.obstacles += [f"the exit of {hub} would cut off your own login" for hub in self.exits.lockouts]

        self._show_warnings(all_plans, names_and_tokens)
        self._show_container_variables()

    def _gather_facts(self) -> None:
        """Read the state of the selected nodes or, if the file serves guests, of every node in the session."""
        asked = list(self.session.hosts if self.file.inventory.guest_nets else self.selection.logins)
        self.facts = self.session.survey(asked, with_statements=True)
        self.facts |= self.session.survey_failed(asked)

    def _plan_serving(self, chosen: Collection[str], history: GuestHistory) -> None:
        """Compare the guests that the `chosen` nodes serve with those in the file."""
        self.serving = Serving(self.session, self.file, self.keys, self.facts, history)
        revoked_keys = self.project.list_revoked_nodes(self.file.inventory)
        approved_keys = find_approved_keys(self.file.inventory, self.facts, revoked_keys)
        self.serving.plan(chosen, self.guard, approved_keys)
        self.obstacles += self.serving.obstacles

    def _list_non_relays(self, names: Sequence[str]) -> tuple[Name, ...]:
        """Return those of these nodes that the file keeps from relaying."""
        # Some names are only a node's word, and no node may choose what the others have to parse.
        plain_names = [name for name in names if NAME_PATTERN.fullmatch(name)]
        return tuple(Name(name) for name in plain_names if not self.file.may_relay(name))

    def _show_warnings(self, plans: Mapping[str, NodePlan], names_and_tokens: Sequence[str]) -> None:
        """Warn of likely mistakes in the file, and quote the nodes' own warnings and their closed ports."""
        for doubt in dict.fromkeys((*self.file.list_doubts(names_and_tokens), *describe_unrouted_subnets(self.file))):
            terminal.warn(doubt)
        for name, plan in plans.items():
            terminal.quote(name, plan.answer.warnings)
        firewalls.quote_closed_ports(self.file, {name: self.facts[name] for name in plans})

    def _show_container_variables(self) -> None:
        for name in self.containers:
            changes = self.plans[name].update.changes
            variables = " ".join(f"{change.option.env_var}={change.new}" for change in changes)
            terminal.say(f"{name} runs in containers; recreate both of wesher's with: {variables}")

    def _check_assertions(self, names: Collection[str], history: GuestHistory) -> None:
        """Raise CommandError if an assertion in the file matches no node, and so could never fail.

        If any node has failed, add an obstacle instead. Revoking a device doesn't turn its name into a typo, so revoked
        nodes and former guests still count as matches.
        """
        revoked = []
        for node in self.nodes.values():
            revoked += [str(member.name) for member in node.members if member.state == "revoked"]
        former_guests = [guest.name.raw for guest in history.known]

        mistakes = list(self.file.list_idle_assertions([*names, *revoked], former_guests))
        if not mistakes:
            return
        if not self.session.failures:
            raise CommandError(mistakes[0])
        # The assertion may be right after all, and name a member that only a failed node knows. So don't raise here.
        # An obstacle also stops the change, but the run can still take access away first.
        self.obstacles.append(mistakes[0])

    def _leave_out_revoked(self, history: GuestHistory) -> None:
        """Go on as if the file lacked the guests that are revoked, which cuts off any that still has its tunnel."""
        revoked = []
        for name, entry in self.file.inventory.guests.items():
            if witness := history.find_witness(entry):
                revoked.append(name)
                self.obstacles.append(
                    f"according to {witness}, the guest {name} has a key or an address that was revoked for good; "
                    "update your copy of the file, or delete that section"
                )
        self.file = self.file.leave_out_guests(revoked)

    def show_members(self, *, on_stderr: bool) -> None:
        """Show how the members without a login compare with the file."""
        parts = self.members.describe()
        if on_stderr:
            terminal.say(*parts)
        else:
            terminal.show(*parts)

    def warn_of_deviations(self) -> list[str]:
        """Warn of each difference from the file that `apply` can't fix, and return the nodes that have any."""
        deviating = []
        for name in self.selection.chosen:
            if name not in self.facts or name in self.session.failures:
                continue
            node = self.facts[name].running
            if node is None:
                terminal.warn(f"wesher is not running on {name}, so only its saved settings were checked")
                continue

            deviations = self._check_for_deviations(name, node)
            for text in deviations:
                terminal.warn(text)
            if deviations:
                deviating.append(name)
        return deviating

    def _check_for_deviations(self, name: str, node: Running) -> list[str]:
        """Return a text for each difference of a running node that `apply` can't fix. If the node can't read its
        guests, also quote its reason."""
        facts = self.facts[name]
        deviations = list(find_deviations(self.file.inventory, name, node).values())
        if ServingPlan.of(self.file, facts).unlisted:
            deviations.append(f"{name} has guests that are not in the file")
        if facts.guests_problem:
            terminal.quote(name, [facts.guests_problem])
            deviations.append(f"the guests of {name} could not be checked")

        # If the rules in force differ from the file although there is nothing left to apply, the saved rules must be
        # right, and the running wesher hasn't loaded them.
        drift = list_setting_drift(self.file, facts)
        has_other_access_rules = not {"allow", "guests", "accept-routes"}.isdisjoint(drift)
        has_pending_change = name in self.plans and name not in self.applied
        if has_other_access_rules and not has_pending_change:
            deviations.append(f"{name} has saved its access rules, but still runs with others; restart wesher there")
        return deviations

    def conclude(self, path: str) -> None:
        """Say which nodes match the file. Raises CommandError if it has rules, but no node runs wesher."""
        if self.file.has_rules and not self.nodes:
            raise CommandError(
                "none of these nodes runs wesher, so no rules were seen in force; see: wesher-owner status"
            )
        if self.selection.chosen:
            terminal.say(f"These nodes match {path}: {abbreviate_list(self.selection.chosen, 20)}")

    def _ask_for_plan(self, host: Host, non_relays: tuple[Name, ...]) -> NodePlan:
        """Ask a node which of its settings the file would change.

        `non_relays` are the nodes that the file keeps from relaying. Raises HostError if the node isn't in the mesh
        or refuses the settings, or if they would cut off one of our own logins.
        """
        values = self.file.select(host.name)
        request = GetPlan(values=tuple(values.items()), non_relays=non_relays, cut_off=tuple(self.cut_off))
        facts = self.facts[host.name]
        if self.file.inventory.owners:  # without any, a host may get its settings before it joins
            check_mesh(host, facts, self.file.inventory)

        try:
            wanted_settings = self._select_wanted(facts)
            wanted_guests = make_request(self.file, host.name).guests
            self.guard.check_settings(facts, wanted_settings, wanted_guests)
            answer = host.ask(request, Plan, TEST_TIMEOUT_S)
            update = effects.Update.of(dict(facts.settings), _list_changes(answer, values))
        except (KeyError, ValueError):  # an unknown setting, or a value that doesn't parse
            raise HostError("it has settings that this wesher-owner cannot read; see: sudo wesher set") from None
        return NodePlan(request, answer, update)

    def _select_wanted(self, facts: Facts) -> dict[str, str]:
        """Return all the settings that the node would have with the file applied."""
        return dict(facts.settings) | select_changes(self.file, facts)

    def describe(self) -> list[terminal.Shown]:
        """Return the plan as the user sees it: its effects on access, then the guests, and then the settings."""
        updates = {name: plan.update for name, plan in self.plans.items()}
        return terminal.join_paragraphs(
            effects.describe_effects(updates, self.file, self.names),
            self.serving.describe(self.edited_guests),
            [make_change_table(self.exits.changes)],
            effects.describe_settings(updates, self.file.inventory),
        )

    def prepare(self) -> None:
        """Log in, plan for the chosen nodes that we reach, and add to `obstacles` whatever forbids the change.

        Also warn of nodes that the file omits. Raises CommandError if an assertion in the file matches no node, or if
        editing some guests would cut off another guest.
        """
        inventory = self.file.inventory
        reached = self._log_in()
        self.plan(reached)

        failed = [name for name in reached if name in self.session.failures]
        if failed:
            self.obstacles.append(f"the file cannot be applied, because of the error on {abbreviate_list(failed)}")

        is_all_or_nothing = not self.may_fall_back
        if is_all_or_nothing:
            missing_key_errors = self.serving.describe_waiting()  # one for each node that can't get its guest-key
            self.obstacles += missing_key_errors
        if self._is_guest_edit:
            self.serving.refuse_to_cut_off_others(self.edited_guests)

        unlisted = census.list_unlisted(self.nodes.values(), inventory)
        if unlisted:
            terminal.warn(census.describe_unlisted(unlisted))
        terminal.show_remarks()

    def _log_in(self) -> list[str]:
        """Log in to all nodes, and return the chosen ones that we have reached.

        The nodes that weren't chosen are needed too, because the change may break their tunnels.
        """
        session = self.session
        chosen = self.selection.chosen
        session.log_in(list_logins(self.file.inventory))

        if self.may_fall_back:
            # If the change fails, this run will still take access away, which works on any node that we are logged in
            # to. So include the nodes that have let us in, but have failed in some other way.
            reached = [name for name in chosen if session.hosts[name].is_logged_in]
        else:
            reached = [name for name in chosen if name in session.working]

        missed = [name for name in chosen if name not in reached]
        if missed:
            terminal.warn(f"cannot log in as root to {abbreviate_list(missed)}, which will be left out")
        return reached

    def _list_changing(self) -> list[str]:
        """Return the nodes whose settings or guests `carry_out` changes."""
        return list(dict.fromkeys((*self.settable, *self.serving.plans, *self.exits.plans)))

    def is_limited_to(self, old: MeshFile, new: MeshFile) -> bool:
        """Return whether the plan only takes settings from their values in the `old` file to those in the `new` one."""
        for name, plan in self.plans.items():
            before = old.select(name)
            after = new.select(name)
            for change in plan.update.changes:
                variable = change.option.env_var
                if change.old != before.get(variable, "") or change.new != after.get(variable, ""):
                    return False
        return not self.serving.plans and not self.exits.plans

    def confirm(self, may_open: Collection[str], *, yes: bool, is_agreed: bool = False) -> list[str]:
        """Show the plan, and have the user confirm it. Return the nodes whose filtering the plan turns off.

        `may_open` are the nodes named in --open, and `yes` is --yes. Pass `is_agreed` if the user has already confirmed
        the change in an earlier question.

        Raises CommandError if the user declines, or if there are `obstacles`. In the second case, we may first offer
        to apply just the parts of the file that take access away.
        """
        opened = [name for name in self.settable if self.plans[name].update.turns_filtering_off]
        opened_to_guests = [
            name for name, plan in self.plans.items() if plan.update.opens_to_guests and name not in opened
        ]
        self._add_obstacle_to_opening(opened, opened_to_guests, may_open, yes=yes)
        if self.obstacles:
            self._offer_fallback_and_raise(CommandError(self.obstacles[0]), yes=yes)

        changing = self._list_changing()
        if changing and not is_agreed:
            question = f"Apply this to {abbreviate_list(changing)}?"
            terminal.confirm(question, *self.describe(), is_given=yes, no="nothing was changed")

        # Turning off a node's filtering takes a separate consent: --open, or the answer to a question of its own.
        effects.confirm_opening(opened, may_open, "this turns off the filtering of", yes=yes)
        effects.confirm_opening_to_guests(opened_to_guests, may_open, yes=yes)
        return opened

    def _add_obstacle_to_opening(
        self, opened: Sequence[str], opened_to_guests: Sequence[str], may_open: Collection[str], *, yes: bool
    ) -> None:
        """Add an obstacle if the plan turns off the filtering of the `opened` nodes, or lets the first guests into
        nodes without any, and the user can't agree to that: because a command about guests would turn off filtering, or
        because --open is missing and no question will be asked."""
        if opened and self._is_guest_edit:
            self.obstacles.append(f"the file also turns off the filtering of {opened[0]}; first see: wesher-owner plan")
            return

        unconfirmed = [name for name in (*opened, *opened_to_guests) if name not in may_open]
        if unconfirmed and (yes or not terminal.has_terminal()):
            terminal.say(*self.describe())
            effect = "turn off the filtering of" if unconfirmed[0] in opened else "let guests reach every port of"
            option = " ".join(f"--open {name}" for name in unconfirmed)
            self.obstacles.append(f"this would {effect} {', '.join(unconfirmed)}; if you want that, pass {option}")

    def _offer_fallback_and_raise(self, error: CommandError, *, yes: bool) -> NoReturn:
        """Offer to apply just the parts of the file that take access away, if this rollout `may_fall_back`.

        Whatever the user answers, raise the `error` in the end, with a note of what was changed.
        """
        if not self.may_fall_back:
            error.add_note("Nothing was changed.")
            raise error

        closing = self._plan_closing()  # the stricter settings for the nodes
        guest_table = self.serving.describe_withdrawal()  # the rights that guests would lose
        exit_table = self.exits.describe_closing()
        takes_access_away = bool(closing.updates or guest_table.rows or exit_table.rows)
        if takes_access_away:
            settings = effects.describe_changes(closing.updates, self.file, self.names)
            preface = "The whole file cannot be applied, for the reason given at the end, but this takes access away:"
            try:
                terminal.confirm(
                    "Do only this?", preface, *settings, guest_table, exit_table, is_given=yes, no="nothing was changed"
                )
            except CommandError as refusal:
                error.add_note(str(refusal))
                raise error from None
        else:
            error.add_note("Nothing was changed.")

        # Go on even with nothing to take away, because the last step also reports which nodes may still allow too much.
        self._close_and_raise(error, closing, self._withdraw())

    def _withdraw(self) -> Withdrawal:
        """Take from the guests whatever the file doesn't give them, on their serving nodes and in their exits."""
        withdrawn = self.serving.withdraw()
        closed_exits = self.exits.close()
        unfinished = [*self.serving.list_unfinished(withdrawn), *self.exits.list_unfinished(closed_exits)]
        return Withdrawal([*withdrawn, *closed_exits], unfinished)

    def _plan_closing(self) -> Closing:
        """Plan how to take access away on the chosen nodes that haven't got their new settings."""
        closing = Closing(self.session, self.guard, self._select_wanted)
        pending = [name for name in self.selection.chosen if name in self.facts and name not in self.applied]
        closing.plan(self.facts[name] for name in pending)
        return closing

    def _close_and_raise(self, error: CommandError, closing: Closing, withdrawal: Withdrawal) -> NoReturn:
        """Carry out the `closing`, and raise the `error` with a note of where access has been taken away and where
        something may still be open. The guests' `withdrawal` has been made already."""
        closed = [*withdrawal.done, *closing.carry_out()]

        unknown = [name for name in self.selection.chosen if name not in self.facts]
        failing_members = [finding.label for finding in self.members.findings if finding.is_failure]
        if failing_members:
            self.show_members(on_stderr=True)

        maybe_open = list(
            dict.fromkeys((*withdrawal.unfinished, *closing.still_open_nodes, *unknown, *failing_members))
        )
        fully_closed = [name for name in dict.fromkeys(closed) if name not in maybe_open]
        error.add_note(describe_outcome(fully_closed, maybe_open))
        raise error

    def carry_out(self, opened: Collection[str]) -> None:
        """Make the planned change, which may turn off the filtering of the `opened` nodes.

        Raises CommandError if the change has to stop.
        """
        self.serving.obtain_keys()  # the private guest-keys that serving nodes lack
        self.serving.record()  # have the nodes save the file's guests, and any revocations that they have missed

        # First, the guests lose the rights that the file no longer gives them.
        withdrawal = self._withdraw()

        # Second, the nodes get their new settings. If that fails, we may still apply the part that takes access away.
        try:
            nodes_with_guest_changes = list(self.serving.plans)
            self.session.require(nodes_with_guest_changes, "a guest may still have its tunnel")
            self.session.require(self.exits.plans, "an exit may still let too much through")
            self.serving.prepare()  # start or stop the guests' interfaces whose routes are about to change
            if self.settable:
                self._roll_out(opened)
        except CommandError as error:
            if self.may_fall_back:
                self._close_and_raise(error, self._plan_closing(), withdrawal)
            raise

        # Third, the guests gain their new rights.
        self.serving.finish()
        self.exits.finish()

        # Read the changed nodes again, to check that they now serve the file's guests.
        self.facts |= self.session.survey(self._list_changing(), with_statements=True)
        self.serving.require_done(self.facts)
        self.exits.require_done(self.facts)

    def _rank(self, name: str) -> tuple[bool, bool]:
        """Return a key that sorts the gateways of new subnets first and, as a tie-break, the nodes that serve guests.

        Gateways go first, because a node rolls back if it accepts a subnet that nobody advertises.
        """
        inventory = self.file.inventory
        update = self.plans[name].update
        new_subnets = drop_guest_nets(set(update.new.subnets) - set(update.old.subnets), inventory)
        serves_guests = name in inventory.guest_nets
        return not new_subnets, not serves_guests  # False sorts first

    def require_match(self) -> None:
        """Warn of any remaining differences, and raise CommandError unless the chosen nodes now match the file."""
        deviating = self.warn_of_deviations()
        self.session.require(self.selection.logins, "not all nodes match the file")
        if deviating:
            raise CommandError(
                f"the settings are applied, but that is not all that differs on {abbreviate_list(deviating)}"
            )
        if self.containers:
            raise CommandError(f"recreate the containers of {abbreviate_list(self.containers)}, as shown above")
        self.members.require()

    def _roll_out(self, may_open: Collection[str]) -> None:
        """Change the nodes in turns. This computer may be the way to the others, so it is last. Raises CommandError as
        soon as a turn fails or breaks a tunnel."""
        watch = TunnelWatch.begin(self.session, self.session.working)
        local = [name for name in self.settable if self.session.hosts[name].login.is_local]
        remote = [name for name in self.settable if name not in local]

        for turn in self._choose_turns(remote, watch):
            self._take_turn(turn, watch, may_open)
        if local:
            self._take_turn(local, watch, may_open)

    def _choose_turns(self, names: Sequence[str], watch: TunnelWatch) -> Iterator[list[str]]:
        """Yield these nodes in turns. Each is chosen once the last is over, since nodes may have gone offline."""
        waiting = sorted(names, key=self._rank)
        turn_count = 0
        while waiting:
            stages = [list(stage) for _, stage in groupby(waiting, key=self._rank)]
            groups = list_redundant_groups(self.facts[name] for name in names if name not in watch.absent)
            turn = choose_turn(stages, groups, turn_count)
            waiting = [name for name in waiting if name not in turn]

            present = watch.leave_out_absent(turn)
            if present:
                yield present
                turn_count += 1

    def _take_turn(self, turn: Sequence[str], watch: TunnelWatch, may_open: Collection[str]) -> None:
        """Change these nodes at the same time, and test the tunnels. Raises CommandError if a node fails, or if the
        change may have broken a tunnel.

        A node that loses a tunnel can't know why, so it rolls back, and counts as failed. The peer may merely have gone
        offline at that moment, as a laptop does when it sleeps. If that explains all losses, the failed nodes get the
        settings again. `may_open` are the nodes whose filtering may be turned off.
        """
        self._send_settings(turn, may_open)
        losses = watch.await_recovery(turn, self.applied)

        for _ in range(MAX_RETRIES):
            failed = [name for name in turn if name in self.session.failures]
            if not failed or not losses.is_only_sleep:
                break
            for name in failed:
                del self.session.failures[name]
            self._send_settings(failed, may_open)
            losses = watch.await_recovery(turn, self.applied)

        with reporting_losses(losses):
            self.session.require(turn, "apply has stopped")
            if losses.may_be_due_to_change:
                raise CommandError(
                    f"stopped after changing {abbreviate_list(turn)}; if the new settings are the cause, apply the "
                    "previous file again"
                )

    def _send_settings(self, names: Sequence[str], may_open: Collection[str]) -> None:
        """Have these nodes try their new settings. A node that keeps them is added to `applied`, and one that fails is
        added to `session.failures`.

        Raises CommandError if we lose the connection to a node, because we then don't know which settings it has.
        """

        def change(host: Host) -> Done:
            plan = self.plans[host.name]
            request = Apply(
                values=plan.request.values,
                non_relays=plan.request.non_relays,
                cut_off=plan.request.cut_off,
                digest=plan.answer.digest or "",
                may_open=host.name in may_open,
            )
            return host.ask(request, Done, CHANGE_TIMEOUT_S)

        with noting("apply did not finish. A node that has begun keeps its new settings only if they work."):
            answers = self.session.each("trying its new settings", change, names)
            for name, done in answers.items():
                self.applied.append(name)
                terminal.quote(name, done.warnings)

            lost = [name for name in names if isinstance(self.session.failures.get(name), Unreachable)]
            if lost:
                raise CommandError(f"lost the connection to {abbreviate_list(lost)}")

    @contextmanager
    def reporting(self, *, as_json: bool) -> Iterator[None]:
        """With `as_json`, print the plan and its outcome as JSON at the end of the block, even after an error."""
        try:
            yield
        finally:
            if as_json:
                terminal.show_json(self._to_json())

    def _to_json(self) -> dict[str, object]:
        nodes = [self._plan_to_json(name, plan) for name, plan in self.plans.items()]
        errors = {name: str(error) for name, error in self.session.failures.items()}
        guests = [change._asdict() for change in (*self.serving.changes, *self.exits.changes)]
        return {"nodes": nodes, "guests": guests, "members": self.members.to_json(), "errors": errors}

    def _plan_to_json(self, name: str, plan: NodePlan) -> dict[str, object]:
        return {
            "name": name,
            **plan.update.to_json(self.file, self.names),
            "warnings": plan.answer.warnings,
            "applied": name in self.applied,
        }


def _select_affected(inventory: Inventory, is_affected: Callable[[str], bool]) -> Selection:
    """Return a selection of all nodes, with or without a login, whose names pass the test."""
    logins = {name: login for name, login in list_logins(inventory).items() if is_affected(name)}
    return Selection(words={"*": ["*"]}, chosen=list(logins), logins=logins, waived=(), is_affected=is_affected)


def _list_changes(answer: Plan, values: Mapping[str, str]) -> list[Change]:
    """Return the changes in a node's plan. The new values are the file's `values`, whatever the node says."""
    changes = []
    for variable, old_value in dict(answer.present).items():
        changes.append(Change(BY_VARIABLE[variable], old_value, values.get(variable, "")))
    return changes


def plan(
    project: Project, words: Sequence[str], cut_off: Sequence[str], waived: Sequence[str], *, as_json: bool
) -> None:
    """Show what `apply` would change. Raises ProblemFound if a node differs, or CommandError if that is unknown."""
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)

    with project.open_session() as session:
        rollout = Rollout(project, session, file, selection, cut_off)
        with rollout.reporting(as_json=as_json):
            logins = selection.logins
            if file.inventory.guests:  # any node may know of a guest's revocation
                logins = list_logins(file.inventory)
            session.log_in(logins)
            rollout.plan(selection.chosen)

            if not as_json:
                terminal.show(*rollout.describe())
            rollout.show_members(on_stderr=as_json)
            deviating = rollout.warn_of_deviations()

            if rollout.obstacles:
                raise CommandError(rollout.obstacles[0])
            session.require(selection.logins, "the plan is incomplete")
            if not words:  # the plan is for the whole mesh, so the file must not omit any node
                census.require_all_listed(rollout.nodes.values(), file.inventory)
            rollout.members.require()

            if rollout.plans or rollout.serving.changes or rollout.exits.plans or deviating:
                raise ProblemFound
            rollout.conclude(project.path)


def apply(
    project: Project,
    words: Sequence[str],
    may_open: Sequence[str],
    cut_off: Sequence[str],
    waived: Sequence[str],
    *,
    yes: bool,
    as_json: bool,
) -> None:
    """Give the nodes that the `words` select their settings from the file.

    `may_open`, `cut_off` and `waived` are the values of --open, --cut-off and --allow-drift.

    Raises CommandError unless the nodes all match the file afterwards. Raises ProblemFound if guests have moved to
    another node, and can't connect to it at their endpoint.
    """
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)

    with project.open_session() as session:
        rollout = Rollout(project, session, file, selection, cut_off, released=may_open)
        with rollout.reporting(as_json=as_json):
            rollout.prepare()
            opened = rollout.confirm(may_open, yes=yes)
            rollout.carry_out(opened)
            rollout.keys.keep_copies(file.inventory, rollout.facts)

            rollout.show_members(on_stderr=as_json)
            rollout.require_match()
            rollout.conclude(project.path)

            # When guests move to another node, it is given their guest-key. So the new hubs are the nodes that
            # were missing that key when the plan was made.
            new_hubs = [name for name, plan in rollout.serving.plans.items() if plan.missing_key]
            if not verify_endpoints(session, rollout.file.inventory, new_hubs):
                raise ProblemFound
