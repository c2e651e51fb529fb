"""Show how the members without a login compare with the mesh file, and the commands that fix them.

These are machines that wesher-owner can't log in to, such as laptops and the nodes that a token has admitted. Other
nodes ask them for their rules, but any fix has to be run on the member itself. Its *drift* is the list of settings in
which it differs from the file, and it is *waived* if the user has accepted that with --allow-drift.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from wesher.common.config.changes import SETTABLE
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Member, Running
from wesher.common.wording.text import Colour, Name, Span, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.members import MemberState, Verdict

_DRIFT_NOTES: Final = {
    "owner": "other owners",
    "unsigned": "admits names without approval",
    "accept-routes": "other routes for the guests",
}


class NotInForce(CommandError):
    """Some members without a login may differ from the file, and only somebody else can bring them into line."""

    exit_status = 6


class _Assignment(NamedTuple):
    """An argument of `wesher set`. The `operator` is =, += or -=."""

    setting: str
    operator: str
    value: str

    def __str__(self) -> str:
        return f"{self.setting}{self.operator}{shlex.quote(self.value)}"


class _Fix(NamedTuple):
    """A sentence that says what to do about a member, and the lines to paste."""

    text: str
    commands: tuple[str, ...] = ()


def quote_unsigned(nodes: Mapping[str, Running]) -> None:
    """Point out each node's `unsigned` setting, if it has one. That gives the rights of some names to anyone with the
    cluster key, and the file has no say in it."""
    for name, node in nodes.items():
        if node.unsigned:
            terminal.quote(name, [f"it accepts these names without approval: {node.unsigned}"])


def describe_members(
    fleet: Fleet,
    headings: Sequence[str] = (),
    list_cells: Callable[[str, list[Member]], Sequence[object]] = lambda *_: (),
) -> list[terminal.Shown]:
    """Return a table of the members without a login, followed by the fixes that they need.

    A row's label is a member's name, or a token's pattern such as `web-*`, since all nodes of a token share one row.
    The caller can add a column for each of the `headings`: `list_cells` gets a row's label and members, and returns its
    cells in those columns.
    """
    states_by_label: dict[str, list[MemberState]] = {token: [] for token in fleet.selected_tokens}
    for state in fleet.members:
        states_by_label.setdefault(state.label, []).append(state)
    if not states_by_label:
        return []

    rows = []
    for label, states in sorted(states_by_label.items()):
        members = [state.member for state in states]
        rows.append((label, *list_cells(label, members), _summarise(fleet.file, label, states)))
    parts: list[terminal.Shown] = ["", terminal.Table(("NO LOGIN", *headings, "RULES, BY THEIR OWN WORD"), rows)]

    # Show each fix once, after the names of all the members that need it.
    names_by_fix: dict[_Fix, list[Name]] = {}
    for state in fleet.members:
        if state.is_failure:  # it has drift or hasn't answered, and that isn't waived
            for fix in _list_fixes(fleet.file, state):
                names_by_fix.setdefault(fix, []).append(state.member.name)
    for fix, names in names_by_fix.items():
        parts += ["", f"{abbreviate_list(names)}: {fix.text}", *(f"    {command}" for command in fix.commands)]
    return parts


def _summarise(file: MeshFile, label: str, states: Sequence[MemberState]) -> Span:
    """Return the last cell of the row for `label`, which says how its members compare with the file.

    For a single member, that is its verdict with any notes. For a token, it is how many nodes have each verdict.
    """
    if not states:
        if file.select_policy(label).is_wide_open:
            return Span("no nodes; the file leaves them wide open")
        return Span("no nodes")

    names_by_verdict: dict[str, list[Name]] = {}
    for state in states:
        notes: list[str] = []
        if state.silence:  # why it has reported no rules, such as "offline"
            notes.append(state.silence)
        if state.verdict is Verdict.WIDE_OPEN and not state.drift:
            notes.append("as in the file")
        notes += [text for setting, text in _DRIFT_NOTES.items() if setting in state.drift]
        if state.may_differ and state.is_waived:
            notes.append("waived")
        verdict = f"{state.verdict} ({'; '.join(notes)})" if notes else state.verdict
        names_by_verdict.setdefault(verdict, []).append(state.member.name)

    colour = Colour.WRONG if any(state.is_failure for state in states) else None
    is_token = label.endswith("*")
    if not is_token:
        return Span(next(iter(names_by_verdict)), colour)  # one member, so one verdict
    counts = [f"{len(names)} {verdict}: {abbreviate_list(names, 3)}" for verdict, names in names_by_verdict.items()]
    return Span("; ".join(counts), colour)


def members_to_json(states: Sequence[MemberState]) -> list[dict[str, object]]:
    """Return the list `members` in the output of --json (docs/reference/json.md).

    `rules` is the verdict, such as "matching". If a member has reported no rules, `reason` says why, and its `drift` is
    None, because that is then unknown.
    """
    return [
        {
            "name": str(state.member.name),
            "token": state.label if state.member.token else None,
            "rules": state.verdict,
            "reason": state.silence,
            "drift": None if state.silence else state.drift,
            "waived": state.is_waived,
        }
        for state in states
    ]


def require_in_force(states: Sequence[MemberState]) -> None:
    """Raise NotInForce if any of these members differs from the file, or is online but hasn't answered. A member that
    --allow-drift excuses doesn't count.

    The error refers to the fixes of `describe_members`, so show those first.
    """
    failures = [state for state in states if state.is_failure]
    if not failures:
        return

    labels = sorted({failure.label for failure in failures})
    is_certain = all(failure.drift for failure in failures)
    verb = "is not" if is_certain else "may not be"
    message = f"the file {verb} in force on {abbreviate_list(labels)}; fix that as shown above"

    # --allow-drift never excuses an owner that the file lacks, so don't suggest it for such a member.
    waivable = [failure.label for failure in failures if not failure.other_owners]
    if waivable:
        message += f", or accept it for now, as in --allow-drift {shlex.quote(waivable[0])}"
    raise NotInForce(message)


def _list_fixes(file: MeshFile, state: MemberState) -> Iterator[_Fix]:
    """Yield a fix for each thing that is wrong with a member, in the order in which to apply them."""
    action = "run this there:"
    if state.member.token:  # such a node may be replaced at any time, so its template must change too
        action = "update the user data or ConfigMap, and run this there:"

    if state.silence is not None:  # it hasn't reported its rules
        yield _Fix(
            "it may not be approved, its wesher may be too old, its firewall may drop the question, or another node "
            "may have advertised a false address for it; to learn more, run there:",
            ("sudo wesher status --check",),
        )

    # The setting `unsigned` lists the names that need no approval. Its fix comes before that of the rules, because
    # `wesher set` refuses rules and gateways that it would undermine.
    if state.unsigned_fix:
        yield _Fix(
            f"anyone with the cluster key can connect under a name that is not a Go node's; {action}",
            (f"sudo wesher set {state.unsigned_fix}",),
        )

    if any(setting in state.drift for setting in ("allow", "guests", "accept-routes")):
        yield from _list_rule_fixes(file, state)

    for owner in state.missing_owners:
        yield _Fix(
            f"the revocations and approvals of {owner} are ignored; {action}",
            (f"sudo wesher set owner+={describe_value((owner.key,))}",),
        )
    for key in state.other_owners:
        yield _Fix(
            f"the owner {OwnerEntry(key)} is not in the file; if your copy is up to date, {action}",
            (f"sudo wesher set --force owner-={describe_value((key,))}",),
        )


def _list_rule_fixes(file: MeshFile, state: MemberState) -> Iterator[_Fix]:
    """Yield the fixes for a member whose rules, guests or accepted routes differ from the file."""
    # `allow` is the setting that holds the access rules.
    if "allow" not in state.drift:  # only its guests, or the routes to them, differ
        aim = "to admit exactly the file's guests"
    elif not file.select(state.name).has("allow"):
        yield _Fix('the file says nothing about the rules there; add them, or write allow = "" if there should be none')
        return
    elif file.select_policy(state.name).is_wide_open:
        aim = "to open EVERY port, as the file says"
    else:
        aim = "to set the file's rules"

    assignments = list(_list_assignments(file, state))
    yield _Fix(f"{aim}, run this there:", (f"sudo wesher set {' '.join(map(str, assignments))}",))

    if state.member.token:
        # A token's nodes are started from a template, so their replacements need the change too. Pods take settings
        # from environment variables. Each of those holds a whole value, so the removals aren't needed.
        values = {setting: value for setting, operator, value in assignments if operator != "-="}
        yield _Fix(
            "for new instances, put the current mesh file into the user data. For pods, set this in wesher's "
            "ConfigMap instead, and restart them:",
            tuple(f"{SETTABLE[setting].env_var}={value}" for setting, value in values.items()),
        )


def _list_assignments(file: MeshFile, state: MemberState) -> Iterator[_Assignment]:
    """Yield the arguments of `wesher set` that give a member the file's rules, its guests, and the routes to those
    guests.

    Every value that is set or added comes from the file. The member's report only decides what is removed, so a node
    that forges that report can't get the user to open anything.
    """
    settings = file.select(state.name)
    wanted = file.select_policy(state.name)
    yield _Assignment("allow", "=", settings.get_explicit("allow"))
    if not wanted.guests:  # the file lets no guest reach this member, so remove any that it has
        if state.reported and state.reported.has_guests:
            yield _Assignment("guests", "=", "")
        return

    yield _Assignment("guests", "=", settings.get_explicit("guests"))
    if not wanted.accepted:  # the file has no `accept-routes` for it
        return

    # The member has to accept the file's routes. Its own routes stay, apart from two kinds that `wesher set` would then
    # refuse. First, it can't advertise a subnet that overlaps a guests' network which it accepts.
    accepted_guest_nets = [route.network for route in wanted.accepted if route.network in wanted.guest_nets]
    for subnet in state.member.subnets:
        if any(subnet.overlaps(net) for net in accepted_guest_nets):
            yield _Assignment("routes", "-=", str(subnet))

    # Second, the routes that it accepts can't overlap each other.
    present_routes = state.routes.accepted if state.routes else ()
    for route in present_routes:
        if route not in wanted.accepted and any(route.network.overlaps(other.network) for other in wanted.accepted):
            yield _Assignment("accept-routes", "-=", str(route.network))
    yield _Assignment("accept-routes", "+=", settings.get_explicit("accept-routes"))
