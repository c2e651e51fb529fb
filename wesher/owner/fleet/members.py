"""Whether the mesh file is in force on the members that have no login: laptops, instances and pods.

Such a member reports a digest of its rules (survey/inquiry.py). We can't reach it ourselves, so a node with a login
asks it for us. No third node can answer for it, but the member or the asking node could lie, so this finds a machine
that was forgotten, and not one that is hostile.

A member is *wide open* if every node can reach all of its ports, as when it has no access rules. Its setting `unsigned`
lists the names that it admits without an approval, which is meant for *Go nodes*, those that run the original wesher.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial

from privhelper.bounds import Network
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Member, Running
from wesher.common.rpc.rules_reports import AskedMember, ReportedRules
from wesher.common.wording.text import Name
from wesher.owner.fleet import census
from wesher.owner.fleet.gateways import is_old_member
from wesher.warden.options import AcceptedSubnet


class Verdict(StrEnum):
    """How a member's rules compare with the file. The values are those of --json."""

    MATCHING = "matching"
    DIFFERING = "differing"
    WIDE_OPEN = "wide open"
    UNKNOWN = "unknown"


class Silence(StrEnum):
    """Why a member has reported no rules."""

    OFFLINE = "offline"
    UNASKED = "no node could be asked"
    GO = "Go node"
    NO_ANSWER = "online, but does not answer"


@dataclass(frozen=True, slots=True)
class MemberState:
    """How one member without a login compares with the file.

    silence           why it has reported nothing, or None if it has
    reported          its report. In a mesh without an owner, none is needed, because there can't be any rules.
    drift             the settings that differ; a member that is wide open on purpose has none
    other_owners      the owners that it has and the file lacks
    missing_owners    the file's owners that it lacks
    is_waived         whether --allow-drift excuses it
    unsigned_fix      the arguments of `wesher set` that repair its `unsigned`
    """

    member: Member
    verdict: Verdict
    silence: Silence | None = None
    reported: ReportedRules | None = None
    drift: Sequence[str] = ()
    other_owners: Sequence[bytes] = ()
    missing_owners: Sequence[OwnerEntry] = ()
    is_waived: bool = False
    unsigned_fix: str = ""

    @property
    def name(self) -> str:
        return self.member.name.raw

    @property
    def label(self) -> str:
        """The name under which tables group the member: the pattern of the token that has admitted it, such as `web*`,
        or else its own name. It is safe to show."""
        pattern = self.member.token
        if not pattern:
            return str(self.member.name)
        prefix = Name(pattern.raw[:-1])  # a Name is escaped when it is shown, so the final `*` stays outside
        return f"{prefix}*"

    @property
    def may_differ(self) -> bool:
        """Whether the member differs from the file or may be hiding that, by being online but not answering."""
        return bool(self.drift) or self.silence is Silence.NO_ANSWER

    @property
    def is_failure(self) -> bool:
        return self.may_differ and not self.is_waived

    @property
    def routes(self) -> Policy | None:
        """A policy with only the member's subnets and accepted routes, or None if it hasn't reported those."""
        if self.reported is None:
            return None
        return Policy(subnets=self.member.subnets, accepted=_read_accepted(self.reported))

    def infer_policy(self, file: MeshFile) -> Policy | None:
        """Return the policy that the member runs with, or None if its report doesn't reveal that.

        A member only reports a hash of its rules. So we know them in two cases: the hash equals that of the file's
        rules, or the member says that it is wide open, which means that it has none.
        """
        # The right rules aren't enough to tell who gets in. With a different `unsigned`, a stranger might use a name in
        # the rules. With different `accept-routes`, a stranger might use a guest's address.
        follows_file = self.silence is None and {"allow", "unsigned", "accept-routes"}.isdisjoint(self.drift)
        if not follows_file and self.verdict is not Verdict.WIDE_OPEN:
            return None

        # Start from the file's settings, and overwrite those in which the member is known to have other values.
        settings = file.select(self.name).with_values({"routes": ",".join(map(str, self.member.subnets))})
        if self.reported is not None:
            settings = settings.with_values({"accept-routes": describe_value(_read_accepted(self.reported))})
        # After the check above, a member whose rules differ can only be a wide open one.
        if "allow" in self.drift:  # it has no rules, although the file has some for it
            settings = settings.with_values({"allow": ""})
        elif "guests" in self.drift:  # its rules are right, but it has no guests at all
            settings = settings.with_values({"guests": ""})
        return Policy.of(settings)


def list_members_without_login(
    inventory: Inventory, nodes: Collection[Running], logins: Collection[str]
) -> dict[str, Member]:
    """Return the members that we can't log in to, by name. One that is in the file, but that no node knows, has the
    state "absent"."""
    members = {name: Member(name=Name(name), state="absent") for name in inventory.nodes if name not in logins}
    for member in census.list_others(nodes, known=logins):
        members[member.name.raw] = member
    return members


def can_answer(member: Member) -> bool:
    return member.is_live and not member.is_go


class MemberJudge:
    """Compares what members report with the `file`. `waived` are the patterns of --allow-drift."""

    def __init__(self, file: MeshFile, nodes: Collection[Running], waived: Sequence[str]) -> None:
        inventory = file.inventory
        self._file = file
        self._nodes = nodes
        self._waived = waived
        self._go_names = census.list_go_names(nodes, inventory)
        self.has_owner = bool(inventory.owners) or any(node.owners for node in nodes)
        # A member is only expected to have those of the file's owners that all the `nodes` have. Any other may have
        # been removed since this copy of the file was made, and we must not suggest adding them again.
        self._expected_owners = census.list_unanimous_owners(inventory.owners, nodes)

    def assess(self, member: Member, answer: AskedMember | None) -> MemberState:
        """Compare a member's `answer` about its rules and owners with the file. The answer is None if none has
        arrived."""
        name = member.name.raw
        inventory = self._file.inventory
        wanted = self._file.select_policy(name)
        is_waived = matches(self._waived, name)

        if not self.has_owner and can_answer(member):  # without an owner, it can't have any rules
            drift = ["allow"] if wanted.is_filtering else []
            return MemberState(member, Verdict.WIDE_OPEN, drift=drift, is_waived=is_waived)
        if answer is None or answer.rules is None:
            return MemberState(member, Verdict.UNKNOWN, self._explain_silence(member, answer), is_waived=is_waived)

        reported = answer.rules
        missing_owners = [owner for owner in self._expected_owners if owner.key not in reported.owners]
        other_owners = []
        if inventory.owners:  # a file that lists no owners doesn't restrict who they are
            other_owners = [key for key in reported.owners if key not in inventory.owner_keys]
        unsigned_names = [unsigned_name.raw for unsigned_name in reported.unsigned]
        unsigned_fix = census.make_unsigned_fix(unsigned_names, self._go_names)  # "" if all belong to Go nodes

        drift = []
        if setting := _find_differing_setting(wanted, reported, is_old=is_old_member(member)):
            drift.append(setting)
        if other_owners or missing_owners:
            drift.append("owner")
        if unsigned_fix:
            drift.append("unsigned")

        if reported.is_wide_open:
            verdict = Verdict.WIDE_OPEN
        elif drift:
            verdict = Verdict.DIFFERING
        else:
            verdict = Verdict.MATCHING
        return MemberState(
            member,
            verdict,
            reported=reported,
            drift=drift,
            other_owners=other_owners,
            missing_owners=missing_owners,
            is_waived=is_waived and not other_owners,  # --allow-drift never excuses an owner that the file lacks
            unsigned_fix=unsigned_fix,
        )

    def _explain_silence(self, member: Member, answer: AskedMember | None) -> Silence:
        """Return why a member has reported no rules.

        `answer` is None if nothing was heard. Otherwise it is the asking node's word that the member has gone offline.
        """
        if not self._nodes:  # no node is running that could have asked it
            return Silence.UNASKED
        if member.is_go:  # the original wesher can't report any
            return Silence.GO
        if member.is_live and answer is None:
            return Silence.NO_ANSWER
        return Silence.OFFLINE


def _find_differing_setting(wanted: Policy, reported: ReportedRules, *, is_old: bool) -> str | None:
    """Return the first of "allow", "guests" and "accept-routes" in which a member's report differs from the `wanted`
    policy, or None if all three agree. `is_old` means that it runs wesher 1.0."""
    digest = partial(digest_policy, implies_subnets=is_old)
    # The member reports a single digest of its rules and its guests, so a mismatch may be due to either.
    if reported.digest != digest(wanted):
        has_right_rules_but_no_guests = reported.digest == digest(replace(wanted, guests=()))
        # If the member and the file both leave every port open, the rules agree, which only leaves the guests.
        are_both_wide_open = reported.is_wide_open and not wanted.is_filtering
        if has_right_rules_but_no_guests or (are_both_wide_open and reported.has_guests):
            return "guests"
        return "allow"  # we can't tell which of the two differs, so we name the rules

    # Only the accepted routes to guests' networks are compared, because their gateways can send in a guest's name.
    with_reported_routes = replace(wanted, accepted=_read_accepted(reported))
    if _list_guest_gateways(with_reported_routes) != _list_guest_gateways(wanted):
        return "accept-routes"
    return None


def _read_accepted(reported: ReportedRules) -> tuple[AcceptedSubnet, ...]:
    """Return a member's reported accept-routes in the form that `Policy` takes."""
    routes = []
    for route in reported.accept_routes:
        routes.append(AcceptedSubnet(route.subnet, tuple(name.raw for name in route.gateways)))
    return tuple(routes)


def _list_guest_gateways(policy: Policy) -> dict[Network, set[str]]:
    """Return each accepted subnet that holds guests, with the gateways that the policy trusts for it.

    A gateway can send from any guest's address. So a member that trusts other gateways than the file says would give
    the guests' rights to the wrong nodes.
    """
    gateways_by_subnet = {}
    for subnet, gateways in policy.accepted:
        if subnet in policy.guest_nets:
            gateways_by_subnet[subnet] = {name.lower() for name in gateways}
    return gateways_by_subnet
