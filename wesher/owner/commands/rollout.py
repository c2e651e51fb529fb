"""`plan` and `apply`. Each node gets only its own settings, tries them, and rolls back by itself if they cut it off.

A mistake that one node finds, or a node that fails, stops the change everywhere. But that must never leave open what
the file closes, so the run then falls back on that part of the change alone (closing.py), and fails.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple, NoReturn

from wesher.common.config.changes import BY_VARIABLE, Change
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.rpc.protocol import Apply, Done, Facts, GetPlan, Plan, Running
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census, effects, firewalls
from wesher.owner.commands.closing import Closing, describe_outcome
from wesher.owner.commands.guests.endpoints import verify_endpoints
from wesher.owner.commands.guests.keys import GuestKeys, find_approved_keys
from wesher.owner.commands.guests.serving import Serving
from wesher.owner.commands.lockout import LockoutGuard
from wesher.owner.commands.members import MemberCheck, check_members, list_tokens
from wesher.owner.commands.status import find_deviations, list_setting_drift, select_changes
from wesher.owner.commands.tunnels import MAX_RETRIES, TunnelWatch, reporting_losses
from wesher.owner.commands.turns import choose_turn, list_redundant_groups
from wesher.owner.guests.changes import ServingPlan, make_request
from wesher.owner.guests.history import GuestHistory
from wesher.owner.guests.rights import drop_guest_nets
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, Selection, list_logins
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, TEST_TIMEOUT_S, Host, HostError, Unreachable
from wesher.owner.terminal import noting


class NodePlan(NamedTuple):
    request: GetPlan
    answer: Plan
    update: effects.Update


@dataclass(eq=False)
class Rollout:
    """Once it has been planned, `file` lacks the sections of any guests that are revoked."""

    project: Project
    session: Session
    file: MeshFile
    selection: Selection
    cut_off: Sequence[str]
    edited_guests: Collection[str] = ()  # those that the command itself adds or removes
    may_fall_back: bool = True  # on closing alone
    facts: dict[str, Facts] = field(default_factory=dict)  # of a node that has failed, only what root can tell
    plans: Mapping[str, NodePlan] = field(default_factory=dict)  # of the nodes that differ from the file
    obstacles: list[str] = field(default_factory=list)  # errors that only allow closing
    applied: list[str] = field(default_factory=list)
    members: MemberCheck = field(init=False)
    keys: GuestKeys = field(init=False)
    serving: Serving = field(init=False)
    guard: LockoutGuard = field(init=False)

    def __post_init__(self) -> None:
        self.members = MemberCheck(self.file)
        self.keys = GuestKeys(self.session, KeyCopies.find(self.project.key, self.file.inventory))
        self.serving = Serving(self.session, self.file, self.keys)

    @classmethod
    def of_edit(
        cls, project: Project, session: Session, old: MeshFile, new: MeshFile, cut_off: Sequence[str] = ()
    ) -> Rollout:
        """Return a rollout to those nodes only that adding or removing guests affects."""
        before, after = old.inventory.guests, new.inventory.guests
        edited = {name: one.via for name, one in {**before, **after}.items() if before.get(name) != after.get(name)}

        def is_affected(name: str) -> bool:
            return name in edited.values() or old.select(name) != new.select(name)

        logins = {name: login for name, login in list_logins(new.inventory).items() if is_affected(name)}
        selection = Selection({"*": ["*"]}, [*logins], logins, (), is_affected)
        is_addition = bool(after.keys() - before.keys())
        return cls(project, session, new, selection, cut_off, edited, may_fall_back=not is_addition)

    @classmethod
    def of_new_key(
        cls, project: Project, session: Session, file: MeshFile, node: str, cut_off: Sequence[str]
    ) -> Rollout:
        """Return a rollout to just this serving node, if it has a login."""
        logins = {name: login for name, login in list_logins(file.inventory).items() if name == node}
        selection = Selection({"*": ["*"]}, [*logins], logins, (), lambda name: name == node)
        return cls(project, session, file, selection, cut_off, file.inventory.list_guests_of(node), may_fall_back=False)

    @property
    def nodes(self) -> dict[str, Running]:
        return census.list_running(self.facts)

    @property
    def names(self) -> list[str]:
        return census.list_names(self.nodes.values(), self.file.inventory)

    @property
    def containers(self) -> list[str]:
        return [name for name, plan in self.plans.items() if plan.answer.digest is None]

    @property
    def settable(self) -> list[str]:
        return [name for name, plan in self.plans.items() if plan.answer.digest is not None]

    def plan(self, chosen: Collection[str]) -> None:
        """Ask the `chosen` nodes what would change. Raises CommandError if an assertion matches no node."""
        asked = list(self.session.hosts if self.file.inventory.guest_nets else self.selection.logins)
        self.facts = self.session.survey(asked, with_statements=True)
        self.facts |= self.session.survey_failed(asked)
        history = GuestHistory.pool(self.facts, self.project.list_revoked_guests(self.file.inventory))
        names, tokens = self.names, list_tokens(self.nodes.values(), self.file.inventory)
        if not self.edited_guests:
            self._check_assertions([*names, *tokens], history)

        self.guard = LockoutGuard.observe(self.session, self.file.inventory, self.facts, self.cut_off)
        self._leave_out_revoked(history)
        self.serving = Serving(self.session, self.file, self.keys, self.facts, history)
        approved = find_approved_keys(
            self.file.inventory, self.facts, self.project.list_revoked_nodes(self.file.inventory)
        )
        self.serving.plan(chosen, self.guard, approved)
        self.obstacles += self.serving.obstacles

        # Before any change, because a node that has just restarted may take a member for offline.
        self.members = check_members(self.session, self.file, self.facts, self.selection)
        plain = filter(NAME_PATTERN.fullmatch, names)  # no node may choose what the others have to parse
        non_relays = tuple(Name(name) for name in plain if not self.file.may_relay(name))
        plans = self.session.each("planning", lambda host: self._ask_for_plan(host, non_relays), chosen)
        self.plans = {name: plan for name, plan in plans.items() if plan.update.changes}
        for doubt in dict.fromkeys(self.file.list_doubts([*names, *tokens])):
            terminal.warn(doubt)
        for name, plan in plans.items():
            terminal.quote(name, plan.answer.warnings)
        firewalls.quote_closed_ports(self.file, {name: self.facts[name] for name in plans})
        for name in self.containers:
            variables = " ".join(f"{one.option.env_var}={one.new}" for one in self.plans[name].update.changes)
            terminal.say(f"{name} runs in containers; recreate both of wesher's with: {variables}")

    def _check_assertions(self, names: Collection[str], history: GuestHistory) -> None:
        """Raise CommandError if one can't fail. Revoking a device doesn't turn its name into a typo."""
        members = (member for node in self.nodes.values() for member in node.members)
        revoked = [str(member.name) for member in members if member.state == "revoked"]
        former_guests = [guest.name.raw for guest in history.known]
        mistakes = list(self.file.list_idle_assertions([*names, *revoked], former_guests))
        if mistakes and not self.session.failures:
            raise CommandError(mistakes[0])
        if mistakes:  # a node that has failed may be the one that knows the name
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
        (terminal.say if on_stderr else terminal.show)(*self.members.describe())

    def warn_of_deviations(self) -> list[str]:
        """Return the nodes that differ from the file in what `apply` can't change."""
        deviating = []
        for name in (one for one in self.selection.chosen if one in self.facts and one not in self.session.failures):
            if (node := self.facts[name].running) is None:
                terminal.warn(f"wesher is not running on {name}, so only its saved settings were checked")
                continue
            texts = [*find_deviations(self.file.inventory, name, node).values()]
            is_saved = name not in self.plans or name in self.applied
            if ServingPlan.of(self.file, self.facts[name]).unlisted:
                texts.append(f"{name} has guests that are not in the file")
            if problem := self.facts[name].guests_problem:
                terminal.quote(name, [problem])
                texts.append(f"the guests of {name} could not be checked")
            drift = list_setting_drift(self.file, self.facts[name])
            if is_saved and {"allow", "guests", "accept-routes"}.intersection(drift):
                texts.append(f"{name} has saved its access rules, but still runs with others; restart wesher there")
            for text in texts:
                terminal.warn(text)
            deviating += [name] * bool(texts)
        return deviating

    def conclude(self, path: str) -> None:
        """Say which nodes match the file. Raises CommandError if it has rules, but no node runs wesher."""
        if self.file.has_rules and not self.nodes:
            raise CommandError(
                "none of these nodes runs wesher, so no rules were seen in force; see: wesher-owner status"
            )
        if chosen := self.selection.chosen:
            terminal.say(f"These nodes match {path}: {abbreviate_list(chosen, 20)}")

    def _ask_for_plan(self, host: Host, non_relays: tuple[Name, ...]) -> NodePlan:
        """The new values that are shown are those in the file, whatever the node says."""
        values = self.file.select(host.name)
        request = GetPlan(values=tuple(values.items()), non_relays=non_relays, cut_off=tuple(self.cut_off))
        facts = self.facts[host.name]
        try:
            self.guard.check_settings(facts, self._select_wanted(facts), make_request(self.file, host.name).guests)
            answer = host.ask(request, Plan, TEST_TIMEOUT_S)
            changes = [Change(BY_VARIABLE[one], old, values.get(one, "")) for one, old in dict(answer.present).items()]
            return NodePlan(request, answer, effects.Update.of(dict(facts.settings), changes))
        except (KeyError, ValueError):
            raise HostError("it has settings that this wesher-owner cannot read; see: sudo wesher set") from None
        except HostError as error:
            is_outsider = self.file.inventory.owners and not facts.is_member  # as after a rebuild
            if is_outsider and not isinstance(error, Unreachable):
                raise HostError(f"it is not in the mesh; run: wesher-owner add {host.name}") from None
            raise

    def _select_wanted(self, facts: Facts) -> dict[str, str]:
        """Return all the settings that the node would have with the file applied."""
        return dict(facts.settings) | select_changes(self.file, facts)

    def describe(self) -> list[terminal.Shown]:
        updates = {name: plan.update for name, plan in self.plans.items()}
        return terminal.join_paragraphs(
            effects.describe_effects(updates, self.file, self.names),
            self.serving.describe(self.edited_guests),
            effects.describe_settings(updates, self.file.inventory),
        )

    def prepare(self) -> None:
        """Plan for the chosen nodes that can be reached. Raises CommandError."""
        session, chosen, inventory = self.session, self.selection.chosen, self.file.inventory
        session.log_in(list_logins(inventory))  # the others' tunnels are at stake too
        reached = [name for name in chosen if name in session.working]
        if self.may_fall_back:  # an earlier step of the command may have failed there
            reached = [name for name in chosen if session.hosts[name].is_logged_in]
        if missed := [name for name in chosen if name not in reached]:
            terminal.warn(f"cannot log in as root to {abbreviate_list(missed)}, which will be left out")

        self.plan(reached)
        if failed := [name for name in reached if name in session.failures]:
            self.obstacles.append(f"the file cannot be applied, because of the error on {abbreviate_list(failed)}")
        if not self.may_fall_back:
            self.obstacles += self.serving.describe_waiting()
        if self.edited_guests:
            self.serving.refuse_to_cut_off_others(self.edited_guests)
        if unlisted := census.list_unlisted(self.nodes.values(), inventory):
            terminal.warn(census.describe_unlisted(unlisted))
        terminal.show_remarks()

    def is_limited_to(self, old: MeshFile, new: MeshFile) -> bool:
        """Return whether the plan only takes settings from their values in the `old` file to those in the `new` one."""
        for name, plan in self.plans.items():
            before = old.select(name)
            after = new.select(name)
            for change in plan.update.changes:
                variable = change.option.env_var
                if change.old != before.get(variable, "") or change.new != after.get(variable, ""):
                    return False
        return not self.serving.plans

    def confirm(self, may_open: Collection[str], *, yes: bool, is_agreed: bool = False) -> list[str]:
        """Show the plan and ask, unless it `is_agreed` already. Return the nodes whose filtering it turns off.

        Raises CommandError if the user declines. If the plan can't be carried out, this offers to do its closing part,
        and raises CommandError after that.
        """
        opened = [name for name in self.settable if self.plans[name].update.turns_filtering_off]
        unconfirmed = [name for name in opened if name not in may_open]
        if opened and self.edited_guests:
            self.obstacles.append(f"the file also turns off the filtering of {opened[0]}; first see: wesher-owner plan")
        elif unconfirmed and (yes or not terminal.has_terminal()):
            terminal.say(*self.describe())
            option = " ".join(f"--open {name}" for name in unconfirmed)
            self.obstacles.append(
                f"this would turn off the filtering of {', '.join(unconfirmed)}; if you want that, pass {option}"
            )
        if self.obstacles:
            self._close_instead(CommandError(self.obstacles[0]), yes=yes)

        changing = [*dict.fromkeys((*self.settable, *self.serving.plans))]
        if changing and not is_agreed:
            question = f"Apply this to {abbreviate_list(changing)}?"
            terminal.confirm(question, *self.describe(), is_given=yes, no="nothing was changed")
        effects.confirm_opening(opened, may_open, "this turns off the filtering of", yes=yes)
        return opened

    def _close_instead(self, error: CommandError, *, yes: bool) -> NoReturn:
        """Raise the `error`, but first take away whatever the file does, if there is anything and the user agrees."""
        if not self.may_fall_back:
            error.add_note("Nothing was changed.")
            raise error

        closing = self._plan_closing()
        withdrawal = self.serving.describe_withdrawal()
        if closing.updates or withdrawal.rows:
            settings = effects.describe_changes(closing.updates, self.file, self.names)
            preface = "The whole file cannot be applied, for the reason given at the end, but this takes access away:"
            try:
                terminal.confirm(
                    "Do only this?", preface, *settings, withdrawal, is_given=yes, no="nothing was changed"
                )
            except CommandError as refusal:
                error.add_note(str(refusal))
                raise error from None
        else:
            error.add_note("Nothing was changed.")
        self._close(error, closing, self.serving.withdraw())

    def _plan_closing(self) -> Closing:
        closing = Closing(self.session, self.guard, self._select_wanted)
        pending = [name for name in self.selection.chosen if name in self.facts and name not in self.applied]
        closing.plan(self.facts[name] for name in pending)
        return closing

    def _close(self, error: CommandError, closing: Closing, withdrawn: Sequence[str]) -> NoReturn:
        """Close the nodes' settings, and raise the `error` with a note of what is left."""
        closed = [*withdrawn, *closing.carry_out()]
        unknown = [name for name in self.selection.chosen if name not in self.facts]
        members = [finding.label for finding in self.members.findings if finding.is_failure]
        if members:
            self.show_members(on_stderr=True)
        left = [*dict.fromkeys((*self.serving.list_unfinished(withdrawn), *closing.left, *unknown, *members))]
        error.add_note(describe_outcome([name for name in dict.fromkeys(closed) if name not in left], left))
        raise error

    def carry_out(self, opened: Collection[str]) -> None:
        """Make the change. If it has to stop, the remaining nodes still close what they should. Raises CommandError."""
        self.serving.obtain_keys()
        self.serving.record()
        withdrawn = self.serving.withdraw()
        try:
            self.session.require(self.serving.plans, "a guest may still have its tunnel")
            self.serving.prepare()
            if self.settable:
                self._roll_out(opened)
        except CommandError as error:
            if self.may_fall_back:
                self._close(error, self._plan_closing(), withdrawn)
            raise

        self.serving.finish()
        self.facts |= self.session.survey(dict.fromkeys((*self.settable, *self.serving.plans)), with_statements=True)
        self.serving.require_done(self.facts)

    def _rank(self, name: str) -> tuple[bool, bool]:
        """Gateways go first, because a node rolls back if it accepts a subnet that nobody advertises."""
        update, inventory = self.plans[name].update, self.file.inventory
        is_new_gateway = drop_guest_nets({*update.new.subnets} - {*update.old.subnets}, inventory)
        return not is_new_gateway, name not in inventory.guest_nets

    def require_match(self) -> None:
        """Raise CommandError unless the chosen nodes now match the file."""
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

        waiting = sorted(remote, key=self._rank)
        turn_count = 0
        while waiting:
            stages = [list(stage) for _, stage in groupby(waiting, key=self._rank)]
            groups = list_redundant_groups(self.facts[name] for name in remote if name not in watch.absent)
            turn = choose_turn(stages, groups, turn_count)
            waiting = [name for name in waiting if name not in turn]
            if present := watch.leave_out_absent(turn):
                self._take_turn(present, watch, may_open)
                turn_count += 1

        if local:
            self._take_turn(local, watch, may_open)

    def _take_turn(self, turn: Sequence[str], watch: TunnelWatch, may_open: Collection[str]) -> None:
        """Change these nodes at the same time, and test the tunnels. Raises CommandError.

        A node rolls back if it loses any tunnel, since it can't know why. So it tries again if a peer was only asleep.
        """
        self._send_settings(turn, may_open)
        losses = watch.await_recovery(turn, self.applied)

        for _ in range(MAX_RETRIES):
            failed = [name for name in turn if name in self.session.failures]
            if not (failed and losses.is_only_sleep):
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
        """Have these nodes try their new settings, and set aside those that fail. Raises CommandError if one can't be
        heard from, because its outcome is then unknown."""

        def change(host: Host) -> Done:
            request, answer, _ = self.plans[host.name]
            order = Apply(
                values=request.values,
                non_relays=request.non_relays,
                cut_off=request.cut_off,
                digest=answer.digest or "",
                may_open=host.name in may_open,
            )
            return host.ask(order, Done, CHANGE_TIMEOUT_S)

        with noting("apply did not finish. A node that has begun keeps its new settings only if they work."):
            for name, done in self.session.each("trying its new settings", change, names).items():
                self.applied.append(name)
                terminal.quote(name, done.warnings)
            if lost := [name for name in names if isinstance(self.session.failures.get(name), Unreachable)]:
                raise CommandError(f"lost the connection to {abbreviate_list(lost)}")

    @contextmanager
    def reporting(self, *, as_json: bool) -> Iterator[None]:
        """Print the JSON at the end, even after an error."""
        try:
            yield
        finally:
            if as_json:
                nodes = [self._to_json(name, plan) for name, plan in self.plans.items()]
                errors = {name: str(error) for name, error in self.session.failures.items()}
                guests = [one._asdict() for one in self.serving.changes]
                terminal.show_json(
                    {"nodes": nodes, "guests": guests, "members": self.members.to_json(), "errors": errors}
                )

    def _to_json(self, name: str, plan: NodePlan) -> dict[str, object]:
        return {
            "name": name,
            **plan.update.to_json(self.file, self.names),
            "warnings": plan.answer.warnings,
            "applied": name in self.applied,
        }


def plan(
    project: Project, words: Sequence[str], cut_off: Sequence[str], waived: Sequence[str], *, as_json: bool
) -> None:
    """Show what `apply` would change. Raises ProblemFound if a node differs, or CommandError if that is unknown."""
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)
    with (
        project.open_session() as session,
        (rollout := Rollout(project, session, file, selection, cut_off)).reporting(as_json=as_json),
    ):
        session.log_in(list_logins(file.inventory) if file.inventory.guests else selection.logins)
        rollout.plan(selection.chosen)
        if not as_json:
            terminal.show(*rollout.describe())
        rollout.show_members(on_stderr=as_json)
        deviating = rollout.warn_of_deviations()
        if rollout.obstacles:
            raise CommandError(rollout.obstacles[0])
        session.require(selection.logins, "the plan is incomplete")
        if not words:
            census.require_all_listed(rollout.nodes.values(), file.inventory)
        rollout.members.require()
        if rollout.plans or rollout.serving.changes or deviating:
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
    """Give the nodes their settings from the file. Raises CommandError unless they all match it afterwards, or
    ProblemFound if one has taken over guests whose endpoint doesn't lead to it."""
    file = project.read_trusted()
    selection = Selection.parse(file.inventory, words, waived)
    with (
        project.open_session() as session,
        (rollout := Rollout(project, session, file, selection, cut_off)).reporting(as_json=as_json),
    ):
        rollout.prepare()
        rollout.carry_out(rollout.confirm(may_open, yes=yes))
        rollout.keys.keep_copies(file.inventory, rollout.facts)
        rollout.show_members(on_stderr=as_json)
        rollout.require_match()
        rollout.conclude(project.path)

        new_hubs = [name for name, plan in rollout.serving.plans.items() if plan.missing_key]
        if not verify_endpoints(session, rollout.file.inventory, new_hubs):
            raise ProblemFound
