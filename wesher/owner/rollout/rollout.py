"""Carry out a plan. This is the one path of `apply`, and of the commands that edit the mesh file and apply the edit.

    prepare         log in, and make the plan
    confirm         show it, and ask
    carry_out       take the steps of changes/steps.py
    require_match   check that the nodes now match the file

If the plan has an obstacle, or a node fails on the way, the rollout falls back on only taking access away (closing.py),
and fails afterwards. That fallback is called *closing*, and its counterpart for the guests is the *withdrawal*, with
which every rollout begins.

A rollout *may fall back* in this way unless its command rules that out, as `guest add` does.

The *chosen* nodes are the selected ones that have a login. An *exit* is a hub that carries its guests' Internet
traffic, and has a filter that limits what they reach at the nodes' public addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple, NoReturn

from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes import steps
from wesher.owner.changes.plan import Plan, Scope
from wesher.owner.fleet.census import describe_unlisted
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.guests import list_in_file
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, Selection, list_logins
from wesher.owner.remote.session import Session
from wesher.owner.rollout.closing import Closing, describe_outcome
from wesher.owner.rollout.guest_keys import GuestKeys
from wesher.owner.rollout.guests import Hubs, finish_exits, record_guests, send_step
from wesher.owner.rollout.opening import confirm_opening, confirm_opening_to_guests
from wesher.owner.rollout.trials import Trials
from wesher.owner.survey.review import make_plan
from wesher.owner.survey.survey import read_all_facts
from wesher.owner.views import plan as plan_view
from wesher.owner.views.effects import describe_changes
from wesher.owner.views.members import describe_members, require_in_force


class _Withdrawal(NamedTuple):
    """The nodes that have taken something away from guests, and those on which a guest keeps what it should lose."""

    done: Sequence[str]
    unfinished: Sequence[str]


class Rollout:
    """Brings the selected nodes into line with a mesh file. `prepare` and `prepare_edit` create one.

    keys        the private guest-keys, for the hubs that lack theirs
    obstacles   the errors that forbid any change but taking access away
    applied     the nodes that have got their new settings so far, and haven't rolled back
    facts       what each node has last said about itself
    """

    def __init__(self, session: Session, selection: Selection, plan: Plan, keys: GuestKeys) -> None:
        self.session = session
        self.selection = selection
        self.plan = plan
        self.keys = keys
        self.obstacles = [finding.text for finding in plan.obstacles]
        self.applied: list[str] = []
        self.facts: Mapping[str, Facts] = plan.fleet.facts

    @classmethod
    def prepare(
        cls,
        project: Project,
        session: Session,
        file: MeshFile,
        selection: Selection,
        scope: Scope,
        known_facts: Mapping[str, Facts] | None = None,
    ) -> Rollout:
        """Log in, and return a rollout with the plan for the selected nodes. One that we can't log in to is left out,
        with a warning. `known_facts` are as for `make_plan`.

        Raises CommandError if an assertion in the file matches no node, or if a command that edits some guests would
        also cut off another.
        """
        # The nodes that weren't chosen are needed too, because the change may break their tunnels.
        session.log_in(list_logins(file.inventory))
        # A host can let us in and fail nonetheless. If we may fall back, it stays in the plan, since root can still
        # take access away there.
        if scope.may_fall_back:
            reached = [name for name in selection.chosen if name in session.hosts and session.hosts[name].is_logged_in]
        else:
            reached = [name for name in selection.chosen if name not in session.failures]
        if missed := [name for name in selection.chosen if name not in reached]:
            terminal.warn(f"cannot log in as root to {abbreviate_list(missed)}, which will be left out")

        plan = make_plan(project, session, file, selection, reached, scope, known_facts=known_facts)
        rollout = cls(session, selection, plan, GuestKeys(session, KeyCopies.find(project.key, file.inventory)))
        # `make_plan` has had each node review its change, and has added those that object to `session.failures`.
        if failed := [name for name in reached if name in session.failures]:
            rollout.obstacles.append(f"the file cannot be applied, because of the error on {abbreviate_list(failed)}")
        # `waiting` are the hubs that can't get their guest-key. A rollout that may fall back goes ahead regardless,
        # and reports them at the end.
        if not scope.may_fall_back:
            rollout.obstacles += plan_view.describe_waiting(plan.waiting)

        if scope.edited_guests:
            _refuse_to_cut_off_others(plan)
        if plan.fleet.unlisted:  # members for which the file has neither a login nor `ssh = false`
            terminal.warn(describe_unlisted(plan.fleet.unlisted))
        terminal.show_remarks()
        return rollout

    @classmethod
    def prepare_edit(
        cls,
        project: Project,
        session: Session,
        old: MeshFile,
        new: MeshFile,
        cut_off: Sequence[str] = (),
        outdated: Mapping[str, Collection[str]] = {},
        known_facts: Mapping[str, Facts] | None = None,
    ) -> Rollout:
        """Return a rollout for an edit that a command such as `guest add` makes, from the `old` file to the `new` one.
        It only covers the nodes whose settings or guests the edit changes.

        `cut_off` has the values of --cut-off. `outdated` is for finishing an interrupted run, which has deleted guests
        from the file but not from every node. It maps each such node to the guests that it still admits, and the
        rollout covers those nodes too.
        """
        old_guests = old.inventory.guests
        new_guests = new.inventory.guests
        all_guests = {**old_guests, **new_guests}
        edited_guests = [name for name in all_guests if old_guests.get(name) != new_guests.get(name)]
        old_served = set(list_in_file(old.inventory))
        new_served = set(list_in_file(new.inventory))
        affected_hubs = {served.via for served in old_served ^ new_served}
        edited_guests += {name for names in outdated.values() for name in names}  # this run finishes their removal

        def is_affected(node: str) -> bool:
            has_new_settings = old.select(node) != new.select(node)
            return has_new_settings or node in affected_hubs or node in outdated

        selection = select_affected(new.inventory, is_affected)

        # If adding a guest or a tunnel fails, the rollout just stops. If removing one fails, it must still take access
        # away.
        is_addition = any(key not in old.inventory.guests_by_key for key in new.inventory.guests_by_key)
        scope = Scope(cut_off=cut_off, edited_guests=edited_guests, may_fall_back=not is_addition)
        return cls.prepare(project, session, new, selection, scope, known_facts)

    def confirm(self, may_open: Collection[str], *, yes: bool, is_agreed: bool = False) -> list[str]:
        """Show the plan, and have the user confirm it. Return the nodes whose filtering the plan turns off.

        `may_open` are the nodes named in --open, and `yes` is --yes. Pass `is_agreed` if the user has already confirmed
        the change in an earlier question.

        Raises CommandError if the user declines, or if there are `obstacles`. In the second case, we may first offer
        to apply just the parts of the file that take access away.
        """
        plan = self.plan
        # The `opened` nodes lose their access rules, so every peer can reach all their ports. Other nodes may become
        # just as open to guests. `settable` are the nodes whose settings differ from the file and can be changed.
        opened = [name for name in plan.settable if plan.nodes[name].turns_filtering_off]
        opened_to_guests = [name for name, node in plan.nodes.items() if node.opens_to_guests and name not in opened]

        # Leaving every port open takes a separate consent: --open, or the answer to a question of its own.
        unconfirmed = [name for name in (*opened, *opened_to_guests) if name not in may_open]
        if opened and plan.scope.edited_guests:  # a command about guests must not do that as a side effect
            self.obstacles.append(f"the file also turns off the filtering of {opened[0]}; first see: wesher-owner plan")
        elif unconfirmed and (yes or not terminal.has_terminal()):  # we can't ask, and --yes isn't enough
            terminal.say(*plan_view.describe_plan(plan))
            effect = "turn off the filtering of" if unconfirmed[0] in opened else "let guests reach every port of"
            options = " ".join(f"--open {name}" for name in unconfirmed)
            self.obstacles.append(f"this would {effect} {', '.join(unconfirmed)}; if you want that, pass {options}")

        if self.obstacles:
            self._offer_fallback_and_raise(CommandError(self.obstacles[0]), yes=yes)

        if plan.changing and not is_agreed:
            question = f"Apply this to {abbreviate_list(plan.changing)}?"
            terminal.confirm(question, *plan_view.describe_plan(plan), is_given=yes, no="nothing was changed")
        confirm_opening(opened, may_open, "this turns off the filtering of", yes=yes)
        confirm_opening_to_guests(opened_to_guests, may_open, yes=yes)
        return opened

    def carry_out(self, opened: Collection[str]) -> None:
        """Make the planned change, which may turn off the filtering of the `opened` nodes.

        Raises CommandError if the change has to stop.
        """
        session = self.session
        plan = self.plan
        hubs = Hubs(session, plan)
        hubs.obtain_keys(self.keys)  # the guest-keys that hubs lack, which may take the user's passphrase
        record_guests(session, plan)  # so that the nodes remember the file's guests even if this run is interrupted

        # First, the guests lose the rights that the file no longer gives them.
        withdrawal = self._withdraw_guest_rights()

        # Second, the nodes get their new settings. If that fails, we may still apply the part that takes access away.
        try:
            # Stop if the first step has failed on a hub or an exit.
            session.require(plan.hubs, "a guest may still have its tunnel")
            session.require(plan.exits, "an exit may still let too much through")
            hubs.prepare()  # start or stop the guests' interfaces whose routes are about to change
            Trials(session, plan, opened, self.applied).run()
        except CommandError as error:
            if plan.scope.may_fall_back:
                self._close_and_raise(error, self._plan_closing(), withdrawal)
            raise

        # Third, the guests gain their new rights.
        hubs.admit()
        finish_exits(session, plan.exits)

        # Last, read the changed nodes again, to check that the hubs and exits really match the file.
        self.facts = {**self.facts, **read_all_facts(session, plan.file.inventory, plan.changing)}
        hubs.require_done(self.facts)
        session.require(plan.exits, "the exits could not be checked")
        for hub, change in plan.exits.items():
            if self.facts[hub].exit_filter != change.wanted:
                raise CommandError(f"the exit of {hub} still differs from the file; see: wesher-owner plan")

    def show_members(self, *, on_stderr: bool) -> None:
        """Show how the members without a login compare with the file."""
        print_parts = terminal.say if on_stderr else terminal.show
        print_parts(*describe_members(self.plan.fleet))

    def require_match(self) -> None:
        """Warn of any remaining differences, and raise CommandError unless the chosen nodes now match the file."""
        plan = self.plan
        checked = [name for name in self.selection.chosen if name in self.facts and name not in self.session.failures]
        not_yet_applied = plan.nodes.keys() - self.applied
        # A node deviates if it differs from the file in a way that `apply` can't fix, as with a guest added by hand.
        deviating = plan_view.warn_of_deviations(plan, {name: self.facts[name] for name in checked}, not_yet_applied)

        self.session.require(self.selection.logins, "not all nodes match the file")
        if deviating:
            raise CommandError(
                f"the settings are applied, but that is not all that differs on {abbreviate_list(deviating)}"
            )
        if plan.containers:  # these nodes differ from the file, and can't change their own settings
            raise CommandError(f"recreate the containers of {abbreviate_list(plan.containers)}, as shown above")
        require_in_force(plan.fleet.members)  # the members without a login must match the file too

    def _withdraw_guest_rights(self) -> _Withdrawal:
        """Have the hubs and exit nodes take from the guests whatever the file doesn't give them, and return where that
        is done and where it isn't. A guest that carries one of our logins keeps its rights for now."""
        plan = self.plan
        done: list[str] = []
        # `spared` is what a hub or an exit leaves open for the sake of our logins. A hub with an `expiry_problem` can't
        # be relied on to cut off its guests when they expire.
        unfinished = [name for name, hub in plan.hubs.items() if plan.spared[name] or hub.expiry_problem]
        unfinished += [name for name, change in plan.exits.items() if change.spared]

        for step in (steps.withdraw_guests(plan), steps.restrict_exits(plan.exits)):
            succeeded = send_step(self.session, step)
            done += succeeded
            unfinished += [name for name in step.requests if name not in succeeded]
        return _Withdrawal(done, unfinished)

    def _offer_fallback_and_raise(self, error: CommandError, *, yes: bool) -> NoReturn:
        """Offer to apply just the parts of the file that take access away, if this rollout may fall back.

        Whatever the user answers, raise the `error` in the end, with a note of what was changed.
        """
        plan = self.plan
        if not plan.scope.may_fall_back:
            error.add_note("Nothing was changed.")
            raise error

        closing = self._plan_closing()
        guest_table = plan_view.describe_withdrawal(plan)
        exit_table = plan_view.describe_closing_exits(plan.exits)
        if closing.changes or guest_table.rows or exit_table.rows:
            settings = describe_changes(closing.changes, plan.file, plan.fleet.names)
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

        # Go on even with nothing to take away, because `_close_and_raise` also reports which nodes may allow too much.
        withdrawal = self._withdraw_guest_rights()
        self._close_and_raise(error, closing, withdrawal)

    def _plan_closing(self) -> Closing:
        """Plan the fallback, which only takes access away, for the chosen nodes that haven't got their new settings."""
        predict_wanted_settings = partial(predict_settings, self.plan.file)  # takes a node's facts
        closing = Closing(self.session, self.plan.guard, predict_wanted_settings)  # the guard protects our logins
        pending = [name for name in self.selection.chosen if name in self.facts and name not in self.applied]
        closing.plan(self.facts[name] for name in pending)
        return closing

    def _close_and_raise(self, error: CommandError, closing: Closing, withdrawal: _Withdrawal) -> NoReturn:
        """Finish a rollout that has failed: take access away on the nodes as `closing` has planned, and raise the
        `error` with a note of where that has worked and where something may still be open.

        The guests have lost their rights already, and `withdrawal` says where that has worked.
        """
        closed = [*withdrawal.done, *closing.carry_out()]

        # We can't change a node that hasn't answered, or a member without a login, so either may still allow too much.
        silent_nodes = [name for name in self.selection.chosen if name not in self.facts]
        # A member fails if it differs from the file, or is online but hasn't answered.
        failing_members = [state.label for state in self.plan.fleet.members if state.is_failure]
        if failing_members:
            self.show_members(on_stderr=True)

        maybe_open = dict.fromkeys((*withdrawal.unfinished, *closing.still_open_nodes, *silent_nodes, *failing_members))
        fully_closed = [name for name in dict.fromkeys(closed) if name not in maybe_open]
        error.add_note(describe_outcome(fully_closed, list(maybe_open)))
        raise error


def select_affected(inventory: Inventory, is_affected: Callable[[str], bool]) -> Selection:
    """Return a selection of all nodes, with or without a login, whose names pass the test."""
    logins = {name: login for name, login in list_logins(inventory).items() if is_affected(name)}
    return Selection(words={"*": ["*"]}, chosen=list(logins), logins=logins, waived=(), is_affected=is_affected)


def _refuse_to_cut_off_others(plan: Plan) -> None:
    """Raise CommandError if a command that edits some guests would also cut off another guest, only because this copy
    of the file lacks it. A colleague may have just added that one."""
    for node, hub in plan.hubs.items():
        for guest in hub.missing:  # the hub serves these, but the file lacks their keys
            # Two kinds may go: a revoked guest, and the never used key that an interrupted `guest add` has left behind.
            is_leftover = guest.name.raw in plan.scope.edited_guests and guest.last_handshake_s is None
            if not is_leftover and guest.public_key not in plan.fleet.guest_history.revoked_keys:
                raise CommandError(
                    f"{node} serves a guest {guest.name} that the mesh file lacks; update your copy or, if it should "
                    f"go, run: wesher-owner revoke {guest.name.argument}"
                )
