"""What this node tells wesher-owner about itself and its mesh."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import Address, Network
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.client import DaemonNotRunning
from wesher.admin.control.command_answers import ListedMember, MemberList, StatementSet
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.guest_link import describe_missing_programs
from wesher.admin.rpc.guests import GuestFacts, gather_guest_facts
from wesher.admin.rpc.signers import is_signed_by, read_token_key
from wesher.admin.settings.container import read_container_settings
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.planning import find_own_name, find_service, get_daemon, is_member, read_settings
from wesher.common.admission.encoding import parse_public_key
from wesher.common.config.changes import BY_VARIABLE, list_marked
from wesher.common.config.options import parse_overlay_net, parse_owners
from wesher.common.host import clock
from wesher.common.host.addresses import find_default_route_sources
from wesher.common.host.release import is_in_container
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Applicant, Facts, GetFacts, Member, Route, Running
from wesher.common.service.instance import Instance, Settings
from wesher.common.service.running_helper import find_helper
from wesher.common.wording.text import Name
from wesher.version import VERSION

_LOCAL_NETMASKS: Final = {4: (16, 24), 6: (64,)}
"""The usual sizes of a cloud's private network and of a LAN, by IP version."""


def read_own_settings(unit: str) -> Settings:
    if is_in_container():
        return read_container_settings()
    service, interface = find_service(unit), Instance.of_unit(unit).name
    if interface and (helper := find_helper(interface)) and not helper.settings.get("service"):
        service = None  # it was started by hand, and so doesn't have the instance's directories
    settings = read_settings(service, SettingsFile.of_service(unit))
    return Settings({"WESHER_INTERFACE": interface, **settings.variables}) if interface else settings


def gather_facts(unit: str, request: GetFacts) -> Facts:
    """Root's files come first, because the first word to the agent drops root. Raises UserError or ValueError."""
    clock_skew_s = 0 if request.sent_at is None else abs(int(clock.wall()) - request.sent_at)
    settings, is_container = read_own_settings(unit), is_in_container()
    name, has_joined, daemon = find_own_name(settings), is_container or is_member(settings), get_daemon(settings)
    marked = [] if is_container else list_marked(SettingsFile.of_service(unit).read())
    served = GuestFacts() if is_container else gather_guest_facts(unit)
    missing_guest_programs = "" if is_container else describe_missing_programs()
    running = ingress = None
    with suppress(ValueError):  # a node with invalid settings must remain repairable
        ingress = read_configured_ingress(settings, request.net)
    if request.with_agent:
        with suppress(DaemonNotRunning):
            running = _describe_running(daemon, name, request)
    return Facts(
        version=VERSION,
        name=Name(name),
        is_container=is_container,
        is_member=has_joined,
        settings=tuple((variable, value) for variable, value in settings.variables.items() if variable in BY_VARIABLE),
        from_file=tuple(marked),
        networks=tuple(net for source in find_default_route_sources() for net in _guess_local_networks(source)),
        guests=served.guests,
        guest_interface=served.interface,
        retired=served.retired,
        known_guests=served.known,
        guests_problem=served.problem,
        guest_link_age_s=served.link_age_s,
        missing_guest_programs=missing_guest_programs,
        can_expire_guests=served.can_expire,
        clock_skew_s=clock_skew_s,
        ingress=ingress,
        running=running,
    )


def _describe_running(daemon: Daemon, name: str, request: GetFacts) -> Running:
    status, helper = daemon.get(NodeStatus), daemon.settings
    if helper.find("interface") is None:
        raise CommandError("cannot read the mesh's owner from the helper; check that it is running")
    owners = parse_owners(text) if (text := helper.get_text("owner")) else ()
    net = parse_overlay_net(helper.get_text("overlay-net"))
    members = daemon.get(MemberList).members if request.with_members else ()
    peers = {one.name: one for one in status.peers}
    public_key, gossip_key = (helper.find(one) for one in ("public-key", "gossip-key"))
    waiting = (Applicant(name=one.name, public_key=one.public_key, gossip_key=one.gossip_key) for one in status.waiting)
    return Running(
        net=net,
        owners=owners,
        unsigned=helper.find("unsigned") or "",
        allow=helper.find("allow") or "",
        guests=helper.find("guests") or "",
        accept_routes=helper.find("accept-routes") or "",
        public_key=parse_public_key(public_key) if public_key else None,
        gossip_key=parse_public_key(gossip_key) if gossip_key else None,
        address=status.node.overlay_addr,
        is_hidden=status.node.hidden,
        is_approved=bool(status.node.approved),
        members=tuple(
            _describe_member(one, peers.get(one.name), owners, net) for one in members if one.name.raw != name
        ),
        routes=tuple(Route(subnet=one.subnet, is_healthy=one.failing_for_s is None) for one in status.routes),
        applicants=tuple(waiting),
        statements=daemon.get(StatementSet).statements if owners and request.with_statements else (),
    )


def _describe_member(member: ListedMember, peer: ListedPeer | None, owners: tuple[bytes, ...], net: Network) -> Member:
    return Member(
        name=member.name,
        state=member.state,
        address=member.overlay_addr,
        public_key=parse_public_key(member.public_key) if member.public_key else None,
        version=member.version,
        token=member.token,
        token_key=read_token_key(member) or None,
        signer=next((owner for owner in owners if is_signed_by(owner, net, member)), None),
        subnets=member.subnets,
        is_hidden=member.is_hidden if member.gossip_addr else None,
        path=peer.path if peer else None,
        path_reason=peer.path_reason if peer else None,
        relay=peer.relay if peer else None,
    )


def _guess_local_networks(address: Address) -> set[Network]:
    """Return the networks that a host with this underlay address is probably attached to. It would refuse a node whose
    overlay address lies there."""
    return {ip_network((address.packed, length), strict=False) for length in _LOCAL_NETMASKS[address.version]}
