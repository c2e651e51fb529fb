"""A fake host's agent, as `wesher rpc` hears it on the control socket. The signatures are real.

Like the real one, it forgets revoked approvals and whatever a former owner has signed, refuses a batch with a foreign
signature, and shows only one certificate. Gossip only carries statements to the hosts that have no login.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, replace
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, TypeVar

from privhelper.bounds import Network
from wesher.admin.control import answers, client, command_answers
from wesher.admin.rpc.signers import is_signed_by
from wesher.agent.api.topology import rules_report_to_json
from wesher.agent.mesh.reports.rules_report import make_rules_report
from wesher.common.admission.encoding import encode_key
from wesher.common.config.changes import check_settings
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import build_pinned
from wesher.common.output.messages import CommandError
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.rpc.protocol import Member
from wesher.common.rpc.rules_reports import AskedMember, ReportedRules, RulesReports
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name
from wesher.warden.owner import is_signed

if TYPE_CHECKING:
    from tests.unit.owner.fake_hosts import FakeHost

_T = TypeVar("_T")


def answer(host: FakeHost, kind: type, arguments: Mapping[str, Any]) -> object:
    """Return the answer of this `kind`. Raises like `get` and `post` in wesher/admin/control/client.py."""
    if not host.is_asked_unit_running:
        raise client.DaemonNotRunning("no daemon is listening")
    if host.is_agent_hung:
        raise client.ControlSocketError("no answer from the agent")

    match kind:
        case answers.NodeStatus:
            return _describe_status(host)
        case command_answers.MemberList:
            return kind(members=tuple(_describe_members(host, command_answers.ListedMember)))
        case command_answers.StatementSet:
            return kind(statements=tuple(host.statements))
        case command_answers.AcceptedStatements:
            _accept_statements(host, [command_answers._read_statement(text) for text in arguments["statements"]])
            return kind()
        case command_answers.InvitationData:
            return _describe_invitation(host)
        case command_answers.Forgotten:  # a former name, which no fake agent remembers
            return kind()
    if kind is RulesReports:
        return kind(members=tuple(_ask_member(host, Name(name)) for name in arguments["names"]))
    raise NotImplementedError(kind)


def list_members(host: FakeHost) -> Iterator[tuple[Member, FakeHost | None]]:
    """Yield the other members that the host knows, each with its host unless it is one of `host.others`."""
    owners = host.owners
    revoked = host.verify(owners).revoked
    for other in host.network.hosts.values():
        if other is host or not other.is_joined:
            continue
        member = Member(name=Name(other.name), state="alive", address=other.address, public_key=other.key)
        if other.key in revoked:
            yield replace(member, state="revoked"), other
        elif (signer := other.signer) in owners:
            yield replace(member, signer=signer, token=Name(other.token) if other.token else None), other
        elif not owners or host.settings.get("WESHER_UNSIGNED") == "all":
            yield member, other

    for member in host.others:
        yield member, None


def _describe_members(host: FakeHost, kind: type[_T]) -> Iterator[_T]:
    for member, other in list_members(host):
        certificate = other.find_certificate(host.owners) if other else None
        has_failed = other is not None and other.is_silent and member.state == "alive"
        yield _fill_in(
            kind,
            name=member.name,
            state="failed" if has_failed else member.state,
            overlay_addr=member.address,
            public_key=member.public_key and encode_key(member.public_key),
            version=member.version,
            token=member.token,
            certificate=certificate.proof if certificate else member.signer,  # see `is_admitted_by`
            subnets=member.subnets,
            endpoint=member.address,
            relay=member.relay,
            rtt_ms=1.0,
        )


def is_admitted_by(owner: bytes, net: Network, member: command_answers.ListedMember) -> bool:
    """Like `is_signed_by`. But nobody signs for a host with a `token`, or for a member that a test has made up, so
    these show their owner's key in place of a certificate."""
    return member.certificate == owner or is_signed_by(owner, net, member)


def _describe_status(host: FakeHost) -> answers.NodeStatus:
    own_node = _fill_in(
        answers.OwnNode,
        name=Name(host.name),
        overlay_addr=host.address,
        gossip_addr=Endpoint(host.advertised_address, 7946),
        hidden=host.is_hidden,
        wireguard_port=51820,
        approved=host.find_certificate(host.owners) is not None,
    )
    peers = tuple(_describe_members(host, answers.ListedPeer))
    mesh = _fill_in(answers.MeshCounts, size=1 + sum(peer.state == "alive" for peer in peers))
    waiting = tuple(
        _fill_in(answers.ListedRequest, name=Name(other.name), public_key=other.key, gossip_key=other.gossip_key)
        for other in host.network.hosts.values()
        if other.is_joined and other.signer not in host.owners
    )
    return _fill_in(
        answers.NodeStatus,
        node=own_node,
        mesh=mesh,
        peers=peers,
        waiting=waiting,
        problems=(),
        refused=(),
        subnets=(),
        routes=(),
    )


def _describe_invitation(host: FakeHost) -> command_answers.InvitationData:
    settings = Settings(host.settings)
    return command_answers.InvitationData(
        cluster_key=bytes(32),
        contacts=(command_answers.ContactAnswer(name=Name(host.name), addr=ip_address("192.0.2.1")),),
        overlay_net=host.net,
        cluster_port=settings.parse("cluster-port"),
        wireguard_port=settings.parse("wireguard-port"),
        hosts_suffix=Name(settings.get_text("hosts-suffix")),
        owner=settings.get_text("owner"),
        name=Name(host.name),
        hidden=host.is_hidden,
        dns_names=(),
    )


def _accept_statements(host: FakeHost, statements: Sequence[SignedStatement]) -> None:
    """Store the statements here and on the hosts without a login. Raises CommandError for a foreign signature."""
    if not all(is_signed(host.owners, host.net, signed.statement, signed.signature) for signed in statements):
        raise CommandError("the signature is not an owner's")

    for listener in host.network.hosts.values():
        if listener is host or not listener.has_login:
            listener.merge(statements)
    if host.rules_at_approval is None and host.find_certificate(host.owners):
        host.rules_at_approval = host.settings.get("WESHER_ALLOW", "")


def _ask_member(host: FakeHost, name: Name) -> AskedMember:
    report = None
    if (other := host.network.hosts.get(name.raw)) and name.raw not in host.lost:
        report = report_rules(other.name, other.settings)
    is_live = any(member.name == name and member.is_live for member, _ in list_members(host))
    return AskedMember(name=name, is_live=is_live, rules=report)


def report_rules(name: str, settings: Mapping[str, str]) -> ReportedRules:
    """Return what wesher-owner hears from a member that runs with these settings, by way of the real code. Raises
    ValueError if no node would start with them."""
    options = check_settings(settings)
    report = make_rules_report(build_pinned(name, options), options.guests)
    return parse_json(json.dumps(rules_report_to_json(report)).encode(), ReportedRules)


def _fill_in(kind: type[_T], **values: object) -> _T:
    """Return a dataclass with those of the `values` that it has fields for, and None in its other fields."""
    return kind(**{declared.name: values.get(declared.name) for declared in fields(kind)})
