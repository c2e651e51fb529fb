"""What wesher-owner and `wesher rpc` say to each other: one request on standard input, and one answer on the output.

    wesher-rpc/1 KIND JSON

KIND is the name of a class below, or its entry in `_WIRE_NAMES`. Other lines are ignored, because a login shell may
print a greeting. So are unknown fields, so a later version can add some; it changes the number only if an earlier one
would misunderstand a request.

A node may be hostile, so each field of an answer has a type that checks it (parsing/bounded_json.py).
"""

import json
import re
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Annotated, Any, Final, Literal

from privhelper.bounds import Network
from wesher.common.admission.encoding import parse_public_key
from wesher.common.config.expiry import check_expiry
from wesher.common.config.options import parse_overlay_net
from wesher.common.config.settings import Settings
from wesher.common.firewalls.ingress import Ingress
from wesher.common.parsing.bounded_json import parse_json, shared, to_json
from wesher.common.parsing.fields import (
    Address,
    MemberName,
    State,
    Subnet,
    Version,
    make_pattern_validator,
    read_base64,
)
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.policy.method import Method
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.faults import Fault
from wesher.common.wording.paths import PATH_REASONS, PathReason
from wesher.common.wording.text import replace_unprintable

MAX_BYTES: Final = 1 << 23
"""The facts about a mesh of 4,000 nodes take a quarter of this."""

MAX_ASKED_MEMBERS: Final = 30
"""The agent asks these all at once, and even the longest names fit into one request to it."""

PROBE_LIFETIME_S: Final = 60
"""How long a node keeps the peer of an AdmitProbe, unless it is dismissed earlier."""

_PREFIX: Final = b"wesher-rpc/1 "


def _check_rules(text: str) -> str:
    Settings().with_values({"allow": text}).parse("allow")
    return text


def _check_guests(text: str) -> str:
    Settings().with_values({"guests": text}).parse("guests")
    return text


def _read_path_reason(text: str) -> str | None:
    """Return `text` if it is a PathReason, and otherwise None, because a later version may have more."""
    return text if text in PATH_REASONS else None


def _read_method(text: str) -> Method | None:
    """Return the Method of this name, or None, because a later version may have more."""
    return Method(text) if text in tuple(Method) else None


@lru_cache(maxsize=1 << 14)  # every node has the same ones
def _read_statement(text: str) -> SignedStatement:
    return SignedStatement.from_bytes(read_base64(text))


Box = Annotated[bytes, read_base64]
Expiry = Annotated[int, check_expiry]
GuestsText = Annotated[str, _check_guests]
Key = Annotated[bytes, parse_public_key]
Text = Annotated[str, replace_unprintable]
KnownReason = Annotated[PathReason | None, _read_path_reason]
KnownMethod = Annotated[Method | None, _read_method]
RulesText = Annotated[str, _check_rules]
TokenText = Annotated[str, make_pattern_validator("[!-~]{1,16384}")]
Variable = Annotated[str, make_pattern_validator("WESHER_[A-Z_]{1,32}")]
Values = tuple[tuple[Variable, Text], ...]
Statement = Annotated[SignedStatement, _read_statement]


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """The answer to any request that has failed.

    details    the lines that come before `text`, which may refer to them
    fault      the name of a `Fault`, if the node knows one. A later version may have names that this one lacks
    cause      `text` without its fix, so that the owner can offer another; empty if there is no `fault`
    """

    text: Text
    is_container: bool = False
    details: tuple[Text, ...] = ()
    fault: Annotated[str, make_pattern_validator("[A-Z0-9_]{0,64}")] = ""
    cause: Text = ""

    def is_about(self, *faults: Fault) -> bool:
        return any(self.fault == fault.name for fault in faults)


@dataclass(frozen=True, slots=True, kw_only=True)
class Done:
    warnings: tuple[Text, ...] = ()
    needs_restart: bool = False  # the new settings are only saved, because systemd doesn't run this node


# --- What a node knows


@dataclass(frozen=True, slots=True, kw_only=True)
class GetFacts:
    with_statements: bool = False
    with_members: bool = True
    is_brief: bool = False  # leave out `known_guests` and the ordinary members, which grow with the mesh on every node
    with_agent: bool = True  # if False, only root's files are read, and `Facts.running` is None
    net: Subnet | None = None  # the overlay net that the host is about to get, for `Facts.ingress`
    sent_at: int | None = None  # in seconds since 1970


@shared
@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """Another node. `signer` is the owner whose certificate or token it shows."""

    name: MemberName
    state: State
    address: Address | None = None
    public_key: Key | None = None
    version: Version | None = None
    token: MemberName | None = None  # the pattern of the one that has admitted it
    token_key: Key | None = None
    signer: Key | None = None
    subnets: tuple[Subnet, ...] = ()
    is_hidden: bool | None = None
    path: Literal["direct", "relayed"] | None = None  # where the tunnel points; only `Health` says whether it works
    path_reason: KnownReason | None = None
    relay: MemberName | None = None

    @property
    def is_go(self) -> bool:
        return (self.version or "").startswith("go ")

    @property
    def is_live(self) -> bool:
        return self.state in ("alive", "suspect")

    @property
    def is_expected(self) -> bool:
        """Whether it is in the mesh, or may come back by itself."""
        return self.state in ("alive", "suspect", "failed")

    def is_ordinary(self, owners: Collection[bytes]) -> bool:
        """Return whether it is alive, approved by one of the `owners` if there are any, and reached directly."""
        is_approved = self.signer in owners or not owners
        is_direct = self.path == "direct" and self.path_reason != "over_tcp"
        return self.state == "alive" and is_approved and is_direct


@dataclass(frozen=True, slots=True, kw_only=True)
class Applicant:
    """A node that waits for approval. Anybody with the cluster key can, under any name."""

    name: MemberName
    public_key: Key
    gossip_key: Key


@dataclass(frozen=True, slots=True, kw_only=True)
class Guest:
    """A device that this node serves. Unless it `is_from_file`, other nodes take it for this node."""

    name: MemberName
    reach: tuple[Subnet, ...]
    address: Address | None = None
    public_key: Key | None = None
    has_names: bool = False
    has_exit: bool = False
    is_from_file: bool = False
    expires_at: Expiry | None = None
    is_expired: bool = False  # by the node's own clock, so it drops the guest's packets; handshakes still succeed
    last_handshake_s: int | None = None  # ago; None if there was none since the interface came up


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestInterface:
    """The WireGuard interface to which a node's guests connect. The node has the first address of `net`."""

    net: Subnet
    port: int  # that of the last ServeGuests, if any
    public_key: Key
    is_up: bool  # also False after an interrupted ServeGuests
    is_from_file: bool
    is_dormant: bool = False  # it is down, and only its key is kept, for the day when the file has guests again
    outer_addresses: tuple[Address, ...] = ()  # the host's public ones, to which its exit doesn't lead


@dataclass(frozen=True, slots=True, kw_only=True)
class Retired:
    """The keys and addresses that no guest may have again."""

    keys: tuple[Key, ...] = ()
    addresses: tuple[Address, ...] = ()


_NONE_RETIRED: Final = Retired()


@shared
@dataclass(frozen=True, slots=True, kw_only=True)
class KnownGuest:
    """A guest that the mesh file has had at some time."""

    name: MemberName
    public_key: Key
    address: Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """A subnet that the node advertises."""

    subnet: Subnet
    is_healthy: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Running:
    """A running node. The fields up to `gossip_key` come from its helper, and the others from its agent."""

    net: Annotated[Network, parse_overlay_net]
    owners: tuple[Key, ...]
    unsigned: Text
    allow: RulesText
    guests: GuestsText = ""  # the setting, as it is in force
    accept_routes: Text = ""  # likewise
    public_key: Key | None  # None without an owner, like the next
    gossip_key: Key | None
    address: Address
    advertised_address: Address | None = None  # outside the mesh, which behind NAT is its router's
    is_hidden: bool
    is_approved: bool
    members: tuple[Member, ...]
    omitted_members: int = 0  # how many ordinary ones a brief answer leaves out
    routes: tuple[Route, ...] = ()
    applicants: tuple[Applicant, ...] = ()
    statements: tuple[Statement, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The answer to GetFacts: how a host is set up. `networks` are those that it is probably attached to."""

    version: Version
    name: MemberName
    is_container: bool = False
    is_member: bool
    settings: Values
    from_file: tuple[Variable, ...] = ()
    networks: tuple[Subnet, ...] = ()
    guests: tuple[Guest, ...] = ()
    guest_interface: GuestInterface | None = None
    retired: Retired = _NONE_RETIRED
    known_guests: tuple[KnownGuest, ...] = ()
    guests_problem: Text = ""  # why the last four fields may be incomplete, with the fix
    guest_link_age_s: int | None = None  # WireGuard remembers no earlier handshake of a guest; None while it is down
    missing_guest_programs: Text = ""  # what has to be installed before it can serve guests, with the command
    can_expire_guests: bool = False  # only the wesher-owner of 1.0 reads this, and otherwise sends no expiry
    separates_subnets: bool = False  # a rule without a destination opens none of its subnets, unlike in 1.0
    addresses: tuple[Address, ...] = ()  # the host's own, outside this mesh
    exit_filter: ExitFilter | None = None  # None in a container, which serves no guests
    public_addresses: tuple[Address, ...] = ()  # on the host's own interfaces
    clock_skew_s: int = 0  # from `GetFacts.sent_at`, in either direction
    ingress: Ingress | None = None
    running: Running | None

    @property
    def saved_settings(self) -> Settings:
        """The node's settings. A running node leaves out any edit of its file that it hasn't read."""
        return Settings(dict(self.settings))

    @property
    def settings_in_force(self) -> Settings:
        """The saved settings, but with the rules, guests and accepted routes that the node runs with."""
        node = self.running
        if node is None:
            return self.saved_settings
        in_force = {"allow": node.allow, "guests": node.guests, "accept-routes": node.accept_routes}
        return self.saved_settings.with_values(in_force)


def abridge(facts: Facts) -> Facts:
    """Return the answer to a GetFacts that `is_brief`."""
    node = facts.running
    if node is not None:
        members = tuple(member for member in node.members if not member.is_ordinary(node.owners))
        node = replace(node, members=members, omitted_members=len(node.members) - len(members))
    return replace(facts, known_guests=(), running=node)


@dataclass(frozen=True, slots=True, kw_only=True)
class GetHealth:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The findings of `wesher status --check`. `is_firewalled` means that the host's own firewall keeps other nodes
    out."""

    problems: tuple[Text, ...]
    warnings: tuple[Text, ...] = ()
    is_firewalled: bool = False
    subjects: tuple[tuple[MemberName, ...], ...] = ()  # for each problem, the other nodes that it is about
    broken: tuple[MemberName, ...] | None = None  # the live peers without a working tunnel; None if none was tested


@dataclass(frozen=True, slots=True, kw_only=True)
class AskMembers:
    """Have the node ask up to MAX_ASKED_MEMBERS for their access rules. It passes on its agent's `RulesReports`."""

    names: tuple[MemberName, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Deliver:
    statements: tuple[Statement, ...]


# --- Joining


@dataclass(frozen=True, slots=True, kw_only=True)
class Invite:
    """Make a token, as `wesher invite` does. `at` is this host's public HOST[:PORT], if the token should have it."""

    at: Text = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    text: TokenText = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Join:
    """Join the token's mesh and obey its owners, as `wesher join --owner` does. If the `Done` says `needs_restart`,
    its warnings are the lines that say how to start the node."""

    token: TokenText = field(repr=False)


# --- Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnLogin:
    """The address from which wesher-owner has logged in, to this node or any other, and the port at the other end."""

    source: Address
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReviewSettings:
    """Ask what would change if the node took `values`, which are what the mesh file has for it. `non_relays` are the
    nodes that the file keeps from relaying.

    The node refuses to end one of the `own_logins`, unless `cut_off` has the name or address of its source. If they are
    None, any open connection may be such a login.
    """

    values: Values
    non_relays: tuple[MemberName, ...] = ()
    cut_off: tuple[Text, ...] = ()
    own_logins: tuple[OwnLogin, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsReview:
    """The answer to ReviewSettings. `present` has the value of each setting that would change, or would start or stop
    coming from the file. `method` is None if the node doesn't say how it would take them."""

    present: Values
    warnings: tuple[Text, ...] = ()
    digest: Annotated[str, make_pattern_validator("[0-9a-f]{64}")] | None  # None for a container, which can't apply it
    method: KnownMethod | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Apply(ReviewSettings):
    """Make a reviewed change. The node refuses unless its review still has this `digest`. Unless it `may_restart`, it
    also refuses a change that has come to need a trial, since other nodes may be changing at the same time."""

    digest: Text
    may_open: bool = False
    may_restart: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Enrol:
    """Settings for a node that has no tunnel yet, and so needs no trial. `identity` are its owners, name and so on."""

    values: Values
    identity: Values
    may_open: bool = False


# --- Guests


@dataclass(frozen=True, slots=True, kw_only=True)
class RememberGuests:
    """Add these to `Facts.known_guests`."""

    guests: tuple[KnownGuest, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class CutOffGuests:
    """Stop serving the guests with these keys, until a ServeGuests has them again."""

    keys: tuple[Key, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RetireGuests(Retired):
    """Add these to `Facts.retired`, and cut off any guest that has one of them. Nothing rolls this back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServeGuests:
    """Serve exactly these guests, who connect to `host` and `port`. Without a `net`, take their interface down."""

    net: Subnet | None
    host: Text = ""
    port: int = 0
    guests: tuple[Guest, ...] = ()
    sealed_key: Box | None = None  # the interface's private key, in place of any that it has (sealing.py)


@dataclass(frozen=True, slots=True, kw_only=True)
class FilterExit:
    """Make this the filter of the guests' exit, even if there are no guests yet."""

    exit_filter: ExitFilter


@dataclass(frozen=True, slots=True, kw_only=True)
class GetGuestKey:
    """Hand over the private key of the guests' interface. It is never among the `Facts`, which any command reads."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestKey:
    private_key: Key = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class EraseGuestKey:
    """Delete the guests' interface, which must be dormant, if it has this key."""

    public_key: Key


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmitProbe:
    """Let this peer shake hands with the guests' interface, and do nothing else, for PROBE_LIFETIME_S."""

    public_key: Key
    preshared_key: Key


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeAdmission:
    """The answer to AdmitProbe. `public_key` is that of the guests' interface, or None if the mesh has none that is up
    on this node."""

    public_key: Key | None
    port: int = 0  # that of the last ServeGuests


@dataclass(frozen=True, slots=True, kw_only=True)
class DismissProbe:
    public_key: Key


# --- A new name or address (rpc/identity.py)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckRename:
    old: MemberName
    new: MemberName


@dataclass(frozen=True, slots=True, kw_only=True)
class Losses:
    texts: tuple[Text, ...] = ()
    cuts_connection: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NewIdentity:
    name: MemberName
    address: Address | None


@dataclass(frozen=True, slots=True, kw_only=True)
class PrepareIdentity(NewIdentity):
    challenge: Key  # for the `proof` in the answer (key_proof.py)


@dataclass(frozen=True, slots=True, kw_only=True)
class NewKeys:
    public_key: Key
    gossip_key: Key
    proof: Key


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeIdentity(NewIdentity):
    """Give the node a new name or address. With an owner, `statements` revoke the old key, approve the new one, and
    revoke that, in this order."""

    statements: tuple[Statement, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class GetIdentity:
    confirms: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The answer to GetIdentity. `failure` says why the last change since boot was rolled back."""

    name: MemberName
    address: Address
    public_key: Key | None
    failure: Text = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trying:
    """The node is trying a change, and will be at `address` if it keeps that."""

    address: Address | None = None


_WIRE_NAMES: Final[dict[type, str]] = {ReviewSettings: "GetPlan", SettingsReview: "Plan"}
"""The kinds that every release knows by another name than their class has."""


def _name_kind(kind: type) -> str:
    return _WIRE_NAMES.get(kind, kind.__name__)


def encode(message: object) -> bytes:
    """Return the line for `message`, which is one of the dataclasses of a request or an answer."""
    kind = _name_kind(type(message))
    body = json.dumps(to_json(message))
    return _PREFIX + f"{kind} {body}\n".encode("ascii")


def decode(output: bytes, *kinds: type) -> Any:
    """Return the message in `output`. Raises ValueError unless there is exactly one, and it is a valid message of one
    of these `kinds`."""
    messages = re.findall(rb"(?m)^%s(\w+) (.*)$" % _PREFIX, output)
    (message,) = messages  # raises ValueError for none or several
    kind_name, body = message

    kinds_by_name = {_name_kind(kind).encode("ascii"): kind for kind in kinds}
    if kind_name not in kinds_by_name:
        raise ValueError("an unexpected message")
    return parse_json(body, kinds_by_name[kind_name])
