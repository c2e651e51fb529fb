"""The rules of NAT detection: which address a node advertises, given how the members reach it.

agent/address/nat_detection.py asks a few members to call this node back, and one of their answers decides:

    the answer                            the node is    it advertises
    reached at an address of this host    public         this host's own address
    reached at another address            public         that address, with its own as the local address
    not reached                           hidden         its overlay address, with its own as the local address
    none, or only from Go members         unchanged      what it did before, which at first is this host's own address

If the answers differ, the farthest member wins: the Internet beats another private network, which beats this link.
Among private networks, a member that sees a translated address beats one that doesn't, because a hypervisor reaches its
virtual machine directly but translates the address for everyone else. An answer over the other IP version says little
about the advertised address, but it does reveal the node's alternate one.

A node also learns from the requests of others, each of which names the address that was dialled. That is the only
source for a server whose peers are all hidden.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.agent.swim.member import Identity
from wesher.common.address.answers import (
    AddressAnswer,
    Distance,
    choose_answer,
    is_private_path,
    is_proxied,
    measure_distance,
)
from wesher.common.state.saved_state import SavedLocalNode
from wesher.common.wire.endpoint import is_private, is_same_link
from wesher.common.wire.extensions import AddressReport, AddressRequest


class Advertisement(NamedTuple):
    """A gossip address. If it isn't one of this host's, `local_ip` is the host's own address."""

    address: Address
    local_ip: Address | None = None
    is_hidden: bool = False


@dataclass(frozen=True, slots=True)
class Facts:
    """What the rules need to know about the host and the mesh. The functions are only called if they matter, because
    they ask the kernel or go through all members."""

    overlay_addr: Address
    is_of_this_host: Callable[[Address], bool]
    is_advertised_by_member: Callable[[Address], bool]
    is_reached_privately: Callable[[Address], bool]  # the member that advertises this answers at a private address
    knows_member_on_internet: Callable[[], bool]


@dataclass(frozen=True, slots=True)
class Findings:
    """What one decision passes on to the next."""

    witness: Address | None = None  # the address of the member whose answer has last counted
    is_dialled: bool = False  # a request from the Internet has arrived at the advertised address
    has_refusing_router: bool = False  # connections from the Internet are refused, and not just ignored


class Decision(NamedTuple):
    """The new findings, and what to do about them. None leaves an address as it is."""

    findings: Findings
    advertisement: Advertisement | None = None
    alternate_ip: Address | None = None
    needs_query: bool = False


def recall_advertisement(saved: SavedLocalNode, own_ip: Address, overlay_addr: Address) -> Advertisement | None:
    """Return what the last run had learned, unless that was nothing or can't apply to a host at `own_ip`."""
    if saved.is_hidden:
        return Advertisement(overlay_addr, own_ip, is_hidden=True)
    if not saved.translated_addr:
        return None

    translated = ip_address(saved.translated_addr)
    if translated.version == own_ip.version and is_private(own_ip):
        return Advertisement(translated, own_ip)
    return None


def judge_answers(identity: Identity, findings: Findings, answers: Sequence[AddressAnswer], facts: Facts) -> Decision:
    """Decide what to advertise, given the `answers` of the members that were asked to call this node back. Only
    conclusive answers may be passed. The rules are in this module's docstring."""
    own_ip = identity.own_ip
    same_version = [answer for answer in answers if answer.asked.version == own_ip.version]
    other_version = [answer for answer in answers if answer.asked.version != own_ip.version]
    alternate_ip = _find_reached_public_ip(other_version)

    if same_version:
        answer = choose_answer(same_version, own_ip, facts.is_of_this_host)
        decision = _judge_best_answer(identity, findings, answer, facts)
        return decision._replace(alternate_ip=alternate_ip)
    if not other_version:
        return Decision(findings)

    # All answers came over the other IP version, which says little about the advertised address. So they don't replace
    # the witness (the member whose answer has last counted), but they do supply one if there is none yet.
    if findings.witness is None:
        findings = replace(findings, witness=other_version[0].asked)

    # Keep the advertised address if there is any sign that this node can be reached: a member has just reached it at a
    # public address, it advertises a NAT's address, or it has been dialled from the Internet.
    seems_reachable = alternate_ip is not None or _is_translated(identity) or findings.is_dialled
    if seems_reachable:
        return Decision(findings, alternate_ip=alternate_ip)
    return _hide(findings, own_ip, facts)


def _judge_best_answer(identity: Identity, findings: Findings, answer: AddressAnswer, facts: Facts) -> Decision:
    """Decide what to advertise, given the answer that counts among those over this node's IP version."""
    asked, report = answer
    findings = replace(findings, witness=asked)
    if is_private(asked):
        # A neighbour sees neither the public address, nor the router that keeps the Internet out.
        if _is_translated(identity) or (identity.is_hidden and facts.knows_member_on_internet()):
            return Decision(findings)
    else:
        findings = replace(findings, has_refusing_router=report.is_refused)

    if report.is_reached:
        return _publish(findings, identity.own_ip, report.source, facts)
    return _hide(findings, identity.own_ip, facts)


def _find_reached_public_ip(answers: Iterable[AddressAnswer]) -> Address | None:
    """Return the first public address at which a member has reached this node."""
    for _, report in answers:
        if report.is_reached and not is_private(report.source):
            return report.source
    return None


def _is_translated(identity: Identity) -> bool:
    """Return whether this node is public, and advertises an address that a NAT translates to its own."""
    return identity.local_ip is not None and not identity.is_hidden


def judge_neighbours(identity: Identity, findings: Findings, asked: Iterable[Address], facts: Facts) -> Decision:
    """Hide a private address if a member that was `asked` at a public one shares a private network with this node. The
    mesh then spans the Internet, even though a router without hairpin NAT keeps the two from detecting that."""
    if is_private(identity.endpoint.ip):
        for ip in asked:
            if not is_private(ip) and facts.is_reached_privately(ip):
                return _hide(findings, identity.own_ip, facts)
    return Decision(findings)


def judge_request(identity: Identity, findings: Findings, request: AddressRequest, facts: Facts) -> Decision:
    """Decide what to advertise, given a member's `request`, which names the address at which it dialled this node."""
    own_ip = identity.own_ip
    dialled = request.dialled
    if dialled.version != own_ip.version:
        return _judge_other_ip_version(identity, findings, dialled)

    # A request comes from the Internet if it went to a public address, and its sender isn't on this host's link.
    sender_ip = request.source or dialled  # if the source is unknown, go by the dialled address
    is_from_internet = not is_private(dialled) and not is_same_link(sender_ip, own_ip)
    if is_from_internet:
        findings = replace(findings, is_dialled=True)
    if dialled == identity.endpoint.ip:
        return Decision(findings)

    # The member claims to have dialled an address that this node doesn't advertise, and may be lying. A callback is
    # better evidence. The witness is the member whose callback has last counted. If it can be asked over the Internet,
    # disregard the claim, but have a request from the Internet trigger a new callback.
    if _can_ask_on_internet(findings.witness, own_ip, facts):
        return Decision(findings, needs_query=is_from_internet)

    # No callback can verify the claim, so believe it unless something speaks against it.
    if not _is_plausible(dialled, own_ip, facts, is_from_internet=is_from_internet):
        return Decision(findings)
    if identity.is_hidden and not is_from_internet:  # neighbours can reach even a hidden node
        return Decision(findings)

    findings = replace(findings, witness=None)  # the decision now rests on this request, not on a member's answer
    return _publish(findings, own_ip, dialled, facts)


def _judge_other_ip_version(identity: Identity, findings: Findings, dialled: Address) -> Decision:
    """Decide whether `dialled`, at which a member has reached this node, becomes its alternate address.

    This may be the only way to learn that address: if all members with that IP version are hidden, none can be asked.
    """
    if identity.alternate_ip is None and not identity.is_hidden and not is_private(dialled):
        return Decision(findings, alternate_ip=dialled)
    return Decision(findings)


def _is_plausible(dialled: Address, own_ip: Address, facts: Facts, *, is_from_internet: bool) -> bool:
    """Return whether `dialled`, which a member has reported, may well be the address to advertise."""
    if facts.is_of_this_host(dialled):
        return is_from_internet
    # A NAT must have translated the address, which is only plausible if this host's own is private.
    return is_private(own_ip)


def _can_ask_on_internet(witness: Address | None, own_ip: Address, facts: Facts) -> bool:
    """Return whether `witness` is a public address in this node's IP version, and a member still advertises it."""
    if witness is None or witness.version != own_ip.version:
        return False
    return not is_private(witness) and facts.is_advertised_by_member(witness)


def _publish(findings: Findings, own_ip: Address, reached_at: Address, facts: Facts) -> Decision:
    """Return the decision that this node is public, because a member has reached it at this address."""
    if reached_at == own_ip or facts.is_of_this_host(reached_at):
        return Decision(findings, Advertisement(own_ip))
    return Decision(findings, Advertisement(reached_at, local_ip=own_ip))


def _hide(findings: Findings, own_ip: Address, facts: Facts) -> Decision:
    """Return the decision that this node is hidden."""
    advertisement = Advertisement(facts.overlay_addr, local_ip=own_ip, is_hidden=True)
    return Decision(replace(findings, is_dialled=False), advertisement)


def is_final(
    answer: AddressAnswer, farthest: Distance, own_ip: Address, is_of_this_host: Callable[[Address], bool]
) -> bool:
    """Return whether the other answers aren't worth waiting for, because `choose_answer` can prefer none of them. A
    node that advertises IPv6 always waits, since only an answer reveals a translated IPv4 address."""
    asked, report = answer
    is_ipv4 = asked.version == own_ip.version == 4
    if not is_ipv4 or not report.is_reached:
        return False
    if measure_distance(asked, own_ip) is not farthest:
        return False
    if farthest is Distance.ROUTED:  # among private networks, an answer with a translated address would win
        return not is_of_this_host(report.source)
    return True


def outranks_all(answer: AddressAnswer, pending: Iterable[Address], own_ip: Address) -> bool:
    """Return whether the members that have yet to answer are all nearer, so that even a failed callback is final. From
    outside a cloud, a server's private address would never answer."""
    distance = measure_distance(answer.asked, own_ip)
    is_ipv4 = answer.asked.version == own_ip.version == 4
    return is_ipv4 and all(ip.version == 4 and measure_distance(ip, own_ip) < distance for ip in pending)


def is_conclusive(asked: Address, report: AddressReport, identity: Identity, *, has_other_port: bool = False) -> bool:
    """Return whether the report from the member at `asked` shows how others reach this node. `has_other_port` says
    that the member has another port besides the cluster port, where a proxy may hide the request's source."""
    if has_other_port and is_proxied(asked, report, identity.own_ip):
        # This node only resorts to that port when the cluster port is silent (agent/dialler.py). That is reason enough
        # to hide, unless members have reached it at a public address: one lost packet must not cost the mesh a relay.
        return is_private(identity.endpoint.ip) or not identity.is_reached

    # A failed callback to a former address shows nothing, because this node refuses to answer there.
    if not report.is_reached and report.source != identity.own_ip and identity.is_former_ip(report.source):
        return False
    return not is_private_path(asked, report)
