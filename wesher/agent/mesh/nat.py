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

from privhelper.addressing import Address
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

    witness: Address | None = None  # the member whose answer counts
    is_dialled: bool = False  # a request from the Internet has arrived at the advertised address
    has_refusing_router: bool = False  # connections from the Internet are refused, and not just ignored


class Decision(NamedTuple):
    """The new findings, and what to do about them. None leaves an address as it is."""

    findings: Findings
    advertisement: Advertisement | None = None
    alternate_ip: Address | None = None
    needs_query: bool = False


def recall_advertisement(saved: SavedLocalNode, own: Address, overlay_addr: Address) -> Advertisement | None:
    """Return what the last run had learned, unless that was nothing or can't apply to a host with the address `own`."""
    if saved.is_hidden:
        return Advertisement(overlay_addr, own, is_hidden=True)
    translated = ip_address(saved.translated_addr) if saved.translated_addr else None
    if translated is not None and translated.version == own.version and is_private(own):
        return Advertisement(translated, own)
    return None


def judge_answers(identity: Identity, findings: Findings, answers: Sequence[AddressAnswer], facts: Facts) -> Decision:
    """Decide what follows from the conclusive answers to one query."""
    own = identity.own_ip
    is_translated = identity.local_ip is not None and not identity.is_hidden
    same_version = [answer for answer in answers if answer.asked.version == own.version]
    other_version = [answer for answer in answers if answer.asked.version != own.version]
    reached = (report.source for _, report in other_version if report.is_reached and not is_private(report.source))
    alternate_ip = next(reached, None)

    if not same_version:
        if not other_version:
            return Decision(findings)
        findings = replace(findings, witness=findings.witness or other_version[0].asked)
        if alternate_ip or is_translated or findings.is_dialled:
            return Decision(findings, alternate_ip=alternate_ip)
        return _hide(findings, own, facts)

    asked, report = choose_answer(same_version, own, facts.is_of_this_host)
    findings = replace(findings, witness=asked)
    if not is_private(asked):
        findings = replace(findings, has_refusing_router=report.is_refused)
    elif is_translated or (identity.is_hidden and facts.knows_member_on_internet()):
        # A neighbour sees neither the public address, nor the router that keeps the Internet out.
        return Decision(findings, alternate_ip=alternate_ip)
    decision = _publish(findings, own, report.source, facts) if report.is_reached else _hide(findings, own, facts)
    return decision._replace(alternate_ip=alternate_ip)


def judge_neighbours(identity: Identity, findings: Findings, asked: Iterable[Address], facts: Facts) -> Decision:
    """Hide a private address if a member that was `asked` at a public one shares a private network with this node. The
    mesh then spans the Internet, even though a router without hairpin NAT keeps the two from detecting that."""
    public = (ip for ip in asked if not is_private(ip))
    if is_private(identity.endpoint.ip) and any(map(facts.is_reached_privately, public)):
        return _hide(findings, identity.own_ip, facts)
    return Decision(findings)


def judge_request(identity: Identity, findings: Findings, request: AddressRequest, facts: Facts) -> Decision:
    """Decide what follows from a member's request. It may lie about the address that it has dialled, so that counts
    only while no member on the Internet can be asked instead."""
    own, dialled, witness = identity.own_ip, request.dialled, findings.witness
    if dialled.version != own.version:  # if all members with that IP version are hidden, none can be asked
        is_news = identity.alternate_ip is None and not identity.is_hidden and not is_private(dialled)
        return Decision(findings, alternate_ip=dialled if is_news else None)

    is_from_internet = not is_private(dialled) and not is_same_link(request.source or dialled, own)
    findings = replace(findings, is_dialled=findings.is_dialled or is_from_internet)
    if dialled == identity.endpoint.ip:
        return Decision(findings)
    if (
        witness
        and witness.version == own.version
        and not is_private(witness)
        and facts.is_advertised_by_member(witness)
    ):
        return Decision(findings, needs_query=is_from_internet)
    is_plausible = is_from_internet if facts.is_of_this_host(dialled) else is_private(own)
    if is_plausible and (is_from_internet or not identity.is_hidden):
        return _publish(replace(findings, witness=None), own, dialled, facts)
    return Decision(findings)


def _publish(findings: Findings, own: Address, seen: Address, facts: Facts) -> Decision:
    is_own = seen == own or facts.is_of_this_host(seen)
    return Decision(findings, Advertisement(own) if is_own else Advertisement(seen, own))


def _hide(findings: Findings, own: Address, facts: Facts) -> Decision:
    return Decision(replace(findings, is_dialled=False), Advertisement(facts.overlay_addr, own, is_hidden=True))


def is_final(
    answer: AddressAnswer, farthest: Distance, own: Address, is_of_this_host: Callable[[Address], bool]
) -> bool:
    """Return whether the other answers aren't worth waiting for, because `choose_answer` can prefer none of them. A
    node that advertises IPv6 always waits, since only an answer reveals a translated IPv4 address."""
    asked, report = answer
    if not (asked.version == own.version == 4 and report.is_reached and measure_distance(asked, own) is farthest):
        return False
    return farthest is not Distance.ROUTED or not is_of_this_host(report.source)


def outranks_all(answer: AddressAnswer, pending: Iterable[Address], own: Address) -> bool:
    """Return whether the members that have yet to answer are all nearer, so that even a failed callback is final. From
    outside a cloud, a server's private address would never answer."""
    distance = measure_distance(answer.asked, own)
    is_ipv4 = answer.asked.version == own.version == 4
    return is_ipv4 and all(ip.version == 4 and measure_distance(ip, own) < distance for ip in pending)


def is_conclusive(asked: Address, report: AddressReport, identity: Identity, *, has_other_port: bool = False) -> bool:
    """Return whether the report from the member at `asked` shows how others reach this node. A failed callback to a
    former address doesn't, because this node refuses to answer there.

    If that member `has_other_port`, a proxy may serve it and hide the request's source. The node only resorts to that
    port when the cluster port is silent (agent/dialler.py), which is reason enough to hide, unless members have reached
    it at a public address: one lost packet must not cost the mesh a relay."""
    if has_other_port and is_proxied(asked, report, identity.own_ip):
        return is_private(identity.endpoint.ip) or not identity.is_reached
    is_refused = not report.is_reached and report.source != identity.own_ip and identity.is_former_ip(report.source)
    return not (is_refused or is_private_path(asked, report))
