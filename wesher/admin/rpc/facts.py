"""What this node tells wesher-owner about itself and its mesh."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Network
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.client import DaemonNotRunning
from wesher.admin.control.command_answers import ListedMember, MemberList, StatementSet
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.guests.link import describe_missing_programs
from wesher.admin.rpc.guests import GuestFacts, gather_guest_facts
from wesher.admin.rpc.signers import is_signed_by, read_token_key
from wesher.admin.settings.container import read_container_settings
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.planning import (
    find_own_name,
    find_service,
    get_daemon,
    is_member,
    read_present_settings,
)
from wesher.common.admission.encoding import parse_public_key
from wesher.common.config.changes import BY_VARIABLE, list_marked
from wesher.common.config.settings import Settings
from wesher.common.host import clock
from wesher.common.host.addresses import find_default_route_sources
from wesher.common.host.release import is_in_container
from wesher.common.output.messages import CommandError
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.rpc.protocol import Applicant, Facts, GetFacts, Member, Route, Running, abridge
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name
from wesher.gateway.exit_filter import read_exit_filter
from wesher.gateway.kernel_routes import read_other_addresses
from wesher.version import VERSION

_LOCAL_NETMASKS: Final = {4: (16, 24), 6: (64,)}
"""The usual sizes of a cloud's private network and of a LAN, by IP version."""


def read_own_settings(unit: str) -> Settings:
    """Return the settings of the node that runs as this systemd unit, or of the container that we are in. They are
    those that it runs with, even if its file has a mistake or has been edited since."""
    if is_in_container():
        return read_container_settings()

    service = find_service(unit)
    interface = Instance.of_unit(unit).name  # empty for wesher.service
    helper = find_helper(interface) if interface else None
    if helper and not helper.settings.get("service"):
        service = None  # it was started by hand, and so doesn't have the instance's directories

    file = SettingsFile.of_service(unit)
    settings = read_present_settings(service, file, file.read_fallback())
    return {"WESHER_INTERFACE": interface} | settings if interface else settings


def gather_facts(unit: str, request: GetFacts) -> Facts:
    """Return this node's settings, its guests, its firewall and, if it is running, its view of the mesh.

    Raises UserError or ValueError if the settings, or the answers of the helper or the agent, can't be read.
    """
    clock_skew_s = 0
    if request.sent_at is not None:
        clock_skew_s = abs(int(clock.wall()) - request.sent_at)

    settings = read_own_settings(unit)
    is_container = is_in_container()
    name = find_own_name(settings)
    has_joined = is_container or is_member(settings)
    daemon = get_daemon(settings)

    if is_container:
        variables_from_file = []
        guest_facts = GuestFacts()
        missing_guest_programs = ""
        exit_filter = None
    else:
        file = SettingsFile.of_service(unit)
        variables_from_file = list_marked(file.read_fallback() or file.read())
        guest_facts = gather_guest_facts(unit)
        missing_guest_programs = describe_missing_programs()
        exit_filter = read_exit_filter() or ExitFilter()  # `apply` replaces a damaged one
    public_addresses = [address for address in read_other_addresses(tunnels=()) if not is_private(address)]
    own_addresses = read_other_addresses(tunnels=[daemon.interface])
    addresses = [address for address in own_addresses if not address.is_loopback and not address.is_link_local]

    # A helper that was started by hand outlasts an upgrade. That of 1.0 publishes no version.
    has_old_helper = daemon.settings.find("interface") is not None and daemon.settings.find("version") is None

    # The host would refuse a node whose overlay address lies in a network that it is attached to. Guess those.
    networks = []
    for source in find_default_route_sources():
        networks += [ip_network((source.packed, length), strict=False) for length in _LOCAL_NETMASKS[source.version]]

    ingress = None
    with suppress(ValueError):  # a node with invalid settings must remain repairable
        ingress = read_configured_ingress(settings, request.net)

    running = None
    if request.with_agent:
        drop_root(daemon)
        with suppress(DaemonNotRunning):
            running = _describe_running(daemon, name, request)

    facts = Facts(
        version=VERSION,
        name=Name(name),
        is_container=is_container,
        is_member=has_joined,
        settings=tuple((variable, value) for variable, value in settings.variables.items() if variable in BY_VARIABLE),
        from_file=tuple(variables_from_file),
        networks=tuple(networks),
        guests=guest_facts.guests,
        guest_interface=guest_facts.interface,
        retired=guest_facts.retired,
        known_guests=guest_facts.known,
        guests_problem=guest_facts.problem,
        guest_link_age_s=guest_facts.link_age_s,
        missing_guest_programs=missing_guest_programs,
        can_expire_guests=True,
        separates_subnets=not has_old_helper,
        addresses=tuple(sorted(addresses, key=int)),
        exit_filter=exit_filter,
        public_addresses=tuple(address for address in public_addresses if address.version == 4),
        clock_skew_s=clock_skew_s,
        ingress=ingress,
        running=running,
    )
    return abridge(facts) if request.is_brief else facts


def _describe_running(daemon: Daemon, name: str, request: GetFacts) -> Running:
    """Return what the helper and the agent of this node, which is called `name`, know. Raises CommandError if the
    helper isn't running, and DaemonNotRunning if the agent isn't."""
    status = daemon.get(NodeStatus)
    helper = daemon.settings
    if helper.find("interface") is None:
        raise CommandError("cannot read the mesh's owner from the helper; check that it is running")

    in_force = helper.recall_all()
    owners = in_force.parse("owner") or ()
    net = in_force.parse("overlay-net")

    members = daemon.get(MemberList).members if request.with_members else ()
    peers = {peer.name: peer for peer in status.peers}
    other_members = [
        _describe_member(member, peers.get(member.name), owners, net) for member in members if member.name.raw != name
    ]
    routes = [Route(subnet=route.subnet, is_healthy=route.failing_for_s is None) for route in status.routes]
    applicants = [
        Applicant(name=node.name, public_key=node.public_key, gossip_key=node.gossip_key) for node in status.waiting
    ]

    return Running(
        net=net,
        owners=owners,
        unsigned=helper.find("unsigned") or "",
        allow=helper.find("allow") or "",
        guests=helper.find("guests") or "",
        accept_routes=helper.find("accept-routes") or "",
        public_key=_parse_optional_key(helper.find("public-key")),
        gossip_key=_parse_optional_key(helper.find("gossip-key")),
        address=status.node.overlay_addr,
        advertised_address=status.node.gossip_addr.ip,
        is_hidden=status.node.hidden,
        is_approved=bool(status.node.approved),
        members=tuple(other_members),
        routes=tuple(routes),
        applicants=tuple(applicants),
        statements=daemon.get(StatementSet).statements if owners and request.with_statements else (),
    )


def _describe_member(member: ListedMember, peer: ListedPeer | None, owners: tuple[bytes, ...], net: Network) -> Member:
    """Return what the agent knows about another node, with the path to it if it is also a `peer`."""
    signers = (owner for owner in owners if is_signed_by(owner, net, member))  # directly, or with a token
    return Member(
        name=member.name,
        state=member.state,
        address=member.overlay_addr,
        public_key=_parse_optional_key(member.public_key),
        version=member.version,
        token=member.token,
        token_key=read_token_key(member) or None,
        signer=next(signers, None),
        subnets=member.subnets,
        is_hidden=member.is_hidden if member.gossip_addr else None,  # unknown without a gossip address
        path=peer.path if peer else None,
        path_reason=peer.path_reason if peer else None,
        relay=peer.relay if peer else None,
    )


def _parse_optional_key(text: str | None) -> bytes | None:
    return parse_public_key(text) if text else None
