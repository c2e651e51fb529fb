"""Carry out a plan. This is the one path of `apply`, and of the commands that edit the mesh file and apply the edit.

    prepare         log in, and make the plan
    confirm         show it, and ask
    carry_out       send the rounds of changes/rounds.py, and check the result
    require_match   check that nothing else differs from the file

If the plan has an obstacle, or a node fails on the way, the rollout falls back on each node's interim configuration,
which only takes access away, and fails afterwards. It *may fall back* unless its command rules that out, as `guest add`
does.

The *chosen* nodes are the selected ones that have a login.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NoReturn

from wesher.common.host import clock
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.lockout import LockoutCheck
from wesher.owner.changes.plan import Plan, Scope
from wesher.owner.changes.rounds import Round
from wesher.owner.fleet.census import describe_unlisted
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.guests import list_deleted, list_in_file
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, Selection, list_logins
from wesher.owner.remote.session import Session
from wesher.owner.rollout.fallback import Fallback, describe_outcome
from wesher.owner.rollout.guest_keys import GuestKeys
from wesher.owner.rollout.opening import confirm_opening, confirm_opening_to_guests
from wesher.owner.rollout.sending import Sender
from wesher.owner.rollout.trials import Trials
from wesher.owner.survey.review import make_plan
from wesher.owner.survey.survey import read_all_facts
from wesher.owner.views import plan as plan_view
from wesher.owner.views.effects import describe_changes
from wesher.owner.views.members import describe_members, require_in_force


class Rollout:
    """Brings the selected nodes into line with a mesh file. `prepare` and `prepare_edit` create one.

    keys        the private guest-keys, for the hubs that lack theirs
    facts       what each node has last said about itself
    """

    def __init__(self, session: Session, selection: Selection, plan: Plan, keys: GuestKeys) -> None:
        self.session = session
        self.selection = selection
        self.plan = plan
        self.keys = keys
        self._sender = Sender(session)
        self.facts: Mapping[str, Facts] = plan.fleet.facts

    @property
    def applied(self) -> Collection[str]:
        """The nodes that have got their new settings so far, and haven't rolled back."""
        return self._sender.configured.keys()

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
        # `make_plan` has had each node review its change, and has added those that object to `session.failures`.
        if failed := [name for name in reached if name in session.failures]:
            plan = plan.with_obstacles(f"the file cannot be applied, because of the error on {abbreviate_list(failed)}")
        if not scope.may_fall_back:  # otherwise we go ahead without the hubs that wait for a key, and fail at the end
            plan = plan.with_obstacles(*plan_view.describe_waiting(plan))

        if scope.edited_guests:
            _refuse_to_cut_off_others(plan)
        if plan.fleet.unlisted:  # members for which the file has neither a login nor `ssh = false`
            terminal.warn(describe_unlisted(plan.fleet.unlisted))
        terminal.show_remarks()
        return cls(session, selection, plan, GuestKeys(session, KeyCopies.find(project.key, file.inventory)))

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

        Raises CommandError if the user declines, or if there are obstacles. In the second case, we may first offer
        to apply just the parts of the file that take access away.
        """
        plan = self.plan
        # The `opened` nodes lose their access rules, so every peer can reach all their ports. Other nodes may become
        # just as open to guests. `settable` are the nodes whose settings differ from the file and can be changed.
        opened = [name for name in plan.settable if plan.reviews[name].change.turns_filtering_off]
        opened_to_guests = [
            name for name, review in plan.reviews.items() if review.change.opens_to_guests and name not in opened
        ]

        # Leaving every port open takes a separate consent: --open, or the answer to a question of its own.
        unconfirmed = [name for name in (*opened, *opened_to_guests) if name not in may_open]
        if opened and plan.scope.edited_guests:  # a command about guests must not do that as a side effect
            obstacle = f"the file also turns off the filtering of {opened[0]}; first see: wesher-owner plan"
            self.plan = plan.with_obstacles(obstacle)
        elif unconfirmed and (yes or not terminal.has_terminal()):  # we can't ask, and --yes isn't enough
            terminal.say(*plan_view.describe_plan(plan))
            effect = "turn off the filtering of" if unconfirmed[0] in opened else "let guests reach every port of"
            options = " ".join(f"--open {name}" for name in unconfirmed)
            obstacle = f"this would {effect} {', '.join(unconfirmed)}; if you want that, pass {options}"
            self.plan = plan.with_obstacles(obstacle)

        if self.plan.obstacles:
            self._offer_fallback_and_raise(CommandError(self.plan.obstacles[0].text), yes=yes)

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
        sender = self._sender
        plan = replace(self.plan, scope=replace(self.plan.scope, opened=opened))
        plan = self.plan = self.keys.seal_for_hubs(plan)  # this may take the user's passphrase
        sender.record_guests(plan)

        # First, the guests lose the rights that the file no longer gives them.
        self._narrow_guests()

        # Second, the nodes get their new settings. If that fails, we may still apply the part that takes access away.
        try:
            session.require(plan.changing_more_than_settings, "a guest may still have access that it should lose")
            sender.send_round(plan, Round.PREPARE)
            Trials(session, sender, plan).run()
        except CommandError as error:
            if plan.scope.may_fall_back:
                self._fall_back_and_raise(error, self._plan_fallback())
            raise

        # Third, the guests gain their new rights.
        sender.send_round(plan, Round.ADMIT_GUESTS)
        self.keys.erase_inherited(plan)
        sender.send_round(plan, Round.ADMIT_EXIT)

        # Last, read the changed nodes again, and see that they have what they were sent. If one that has only got new
        # settings doesn't answer, that is left to `require_match`, so that `guest add` can first show its result.
        fresh_facts = read_all_facts(session, plan.file.inventory, plan.changing)
        self.facts = {**self.facts, **fresh_facts}
        session.require(plan.changing_more_than_settings, "the guests could not be checked")
        if waiting := plan_view.describe_waiting(plan):
            raise CommandError(f"the rest is applied, but {waiting[0]}")
        for name, facts in fresh_facts.items():
            for part in plan.list_unfinished_parts(facts, clock.wall()):
                # A node that systemd doesn't run has only saved its settings, and has told the user to restart it.
                if part != "settings" or sender.configured.get(name):
                    raise CommandError(f"{plan_view.STILL_DIFFERING[part].format(name)}; see: wesher-owner plan")

    def show_members(self, *, on_stderr: bool) -> None:
        """Show how the members without a login compare with the file."""
        print_parts = terminal.say if on_stderr else terminal.show
        print_parts(*describe_members(self.plan.fleet))

    def require_match(self) -> None:
        """Warn of any remaining differences, and raise CommandError unless the chosen nodes now match the file."""
        plan = self.plan
        checked = [name for name in self.selection.chosen if name in self.facts and name not in self.session.failures]
        not_yet_applied = plan.reviews.keys() - self.applied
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

    def _narrow_guests(self) -> None:
        """Have the hubs and exit nodes take from the guests whatever the file doesn't give them."""
        self._sender.send_round(self.plan, Round.NARROW_GUESTS)
        self._sender.send_round(self.plan, Round.NARROW_EXIT)

    def _offer_fallback_and_raise(self, error: CommandError, *, yes: bool) -> NoReturn:
        """Offer to apply just the parts of the file that take access away, if this rollout may fall back.

        Whatever the user answers, raise the `error` in the end, with a note of what was changed.
        """
        plan = self.plan
        if not plan.scope.may_fall_back:
            error.add_note("Nothing was changed.")
            raise error

        fallback = self._plan_fallback()
        tables = plan_view.describe_narrowing(plan)
        if fallback.changes or any(table.rows for table in tables):
            settings = describe_changes(fallback.changes, plan.file, plan.fleet.names)
            preface = "The whole file cannot be applied, for the reason given at the end, but this takes access away:"
            try:
                terminal.confirm("Do only this?", preface, *settings, *tables, is_given=yes, no="nothing was changed")
            except CommandError as refusal:
                error.add_note(str(refusal))
                raise error from None
        else:
            error.add_note("Nothing was changed.")

        # Go on even with nothing to take away, because the error's note also says which nodes may allow too much.
        self._narrow_guests()
        self._fall_back_and_raise(error, fallback)

    def _plan_fallback(self) -> Fallback:
        """Plan the interim settings of the chosen nodes that haven't got their new ones."""
        plan = self.plan
        lockout_check = LockoutCheck(plan.fleet, plan.scope.cut_off)
        fallback = Fallback(self._sender, lockout_check, partial(predict_settings, plan.file))
        pending = [name for name in self.selection.chosen if name in self.facts and name not in self.applied]
        fallback.plan(self.facts[name] for name in pending)
        return fallback

    def _fall_back_and_raise(self, error: CommandError, fallback: Fallback) -> NoReturn:
        """Finish a rollout that has failed, and whose guests have lost their rights already: carry out the `fallback`,
        and raise the `error` with a note of where access has been taken away, and where some may still be open."""
        fallback.carry_out()

        # We can't change a node that hasn't answered, or a member without a login, so either may still allow too much.
        silent = [name for name in self.selection.chosen if name not in self.facts]
        # A member fails if it differs from the file, or is online but hasn't answered.
        failing_members = [state.label for state in self.plan.fleet.members if state.is_failure]
        if failing_members:
            self.show_members(on_stderr=True)

        left_open = [*self.plan.list_left_open(), *fallback.left_open, *silent, *failing_members]
        error.add_note(describe_outcome(self._sender.narrowed, left_open))
        raise error


def select_affected(inventory: Inventory, is_affected: Callable[[str], bool]) -> Selection:
    """Return a selection of all nodes, with or without a login, whose names pass the test."""
    logins = {name: login for name, login in list_logins(inventory).items() if is_affected(name)}
    return Selection(words={"*": ["*"]}, chosen=list(logins), logins=logins, waived=(), is_affected=is_affected)


def _refuse_to_cut_off_others(plan: Plan) -> None:
    """Raise CommandError if a command that edits some guests would also cut off another guest, only because this copy
    of the file lacks it. A colleague may have just added that one."""
    for node, change in plan.changes.items():
        if not change.changes_hub:
            continue
        for guest in list_deleted(plan.file.inventory, change.present.hub):
            # Two kinds may go: a revoked guest, and the never used key that an interrupted `guest add` has left behind.
            is_leftover = guest.name.raw in plan.scope.edited_guests and guest.last_handshake_s is None
            if not is_leftover and guest.public_key not in plan.fleet.guest_history.revoked_keys:
                raise CommandError(
                    f"{node} serves a guest {guest.name} that the mesh file lacks; update your copy or, if it should "
                    f"go, run: wesher-owner revoke {guest.name.argument}"
                )
