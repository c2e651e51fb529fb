"""Test --split-dns, for `wesher status --check` and `wesher why`. For a name in such a domain, `why` has two steps:

    resolver   the subnet's resolver knows the name. The command asks it itself, through the tunnel
    split DNS  programs on this host get the same answer, and ask nobody else

Only root can count on D-Bus, so `inspect_split_dns` needs root. Responses come from the network, so the resolvers are
only asked once root has been dropped.
"""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from privhelper.bounds import Address
from privhelper.hosts import parse_names
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.examiner import TunnelExaminer, resolve
from wesher.admin.diagnosis.host.resolved import find_lapse, find_obstacle
from wesher.admin.diagnosis.steps import find_cause
from wesher.admin.diagnosis.targets import examine_subnet_route
from wesher.admin.guests.listing import read_guests_file
from wesher.common.config.names import SplitDomain, find_split_domain
from wesher.common.config.options import DNS_PORT
from wesher.common.config.settings import Settings
from wesher.common.dns.files import Resolver, find_own_line
from wesher.common.findings import Finding, broken, ok, problem_from, unknown, warning_from
from wesher.common.host.files import read_text
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper_service
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name, abbreviate_list
from wesher.launcher.names.split_dns import select_tunnelled, select_unrouted
from wesher.launcher.sandbox.egress import is_confined
from wesher.warden.rules import covers

if TYPE_CHECKING:
    from wesher.common.dns.messages import Response


class SplitDns(NamedTuple):
    """What this host makes of --split-dns.

    tunnelled      the domains whose resolvers it reaches through a tunnel
    unrouted       those to whose resolvers it has no route at all
    fault          why programs don't get the tunnelled domains from their resolvers alone
    is_for_guests  whether the setting has a use even so, because the node has guests and no means to apply it itself
    """

    tunnelled: Sequence[SplitDomain] = ()
    unrouted: Sequence[SplitDomain] = ()
    fault: Diagnosis | None = None
    is_for_guests: bool = False


def inspect_split_dns(daemon: Daemon, target: str = "") -> SplitDns:
    """Compare systemd-resolved with the helper's settings, unless a HOST[:PORT] `target` is in no split domain."""
    settings = _recall_settings(daemon)
    if target and find_split_domain(settings.split_dns, _extract_name(target)) is None:
        return SplitDns()

    unrouted = select_unrouted(settings)
    domains = select_tunnelled(settings)
    if not domains:
        return SplitDns(unrouted=unrouted)

    listed = abbreviate_list([split.domain for split in domains])
    service = find_helper_service(daemon.interface)
    fault: Diagnosis | None = Fault.DOMAINS_NEED_SERVICE(domains=listed)
    if service:
        instance = Instance(service.partition("@")[2])
        try:
            fault = find_obstacle(domains, instance, daemon.interface) or find_lapse(
                domains, instance, daemon.interface
            )
        except UserError as error:
            fault = Fault.RESOLVED_UNREACHABLE(domains=listed, reason=str(error))

    lacks_means = fault is not None and fault.fault in (Fault.NO_RESOLVED, Fault.DOMAINS_NEED_SERVICE)
    return SplitDns(domains, unrouted, fault, is_for_guests=lacks_means and bool(read_guests_file()))


def _recall_settings(daemon: Daemon) -> Settings:
    return daemon.settings.recall_all().with_values({"routes": daemon.settings.recall("own-subnets") or ""})


def check_split_dns(daemon: Daemon) -> Iterator[Finding]:
    """Yield a finding if this host's own queries ignore --split-dns."""
    split_dns = inspect_split_dns(daemon)
    if split_dns.fault is not None:
        yield warning_from(split_dns.fault) if split_dns.is_for_guests else problem_from(split_dns.fault)


def find_silent_resolver(daemon: Daemon, examiner: TunnelExaminer, status: NodeStatus) -> Diagnosis | None:
    """Return a fault if no resolver responds. A subnet without a gateway, or a broken tunnel, is left to the check of
    that."""
    tunnelled = select_tunnelled(_recall_settings(daemon))
    if not tunnelled or is_confined(os.geteuid()):
        return None

    domain, resolvers = tunnelled[0]  # all domains have the same resolvers
    served_subnets = [accepted.subnet for accepted in status.subnets if accepted.gateway is not None]
    routed = [address for address in resolvers if covers(served_subnets, address)]
    if routed and not examiner.unreached and _ask(status, routed, domain, version=4) is None:
        return _explain_silence(examiner, status, routed[0])
    return None


def examine_split_name(split_dns: SplitDns, daemon: Daemon, status: NodeStatus, target: str) -> dict[str, Finding]:
    """Return the steps of looking up the host in `target`. There are none unless that is up to a split domain."""
    name = _extract_name(target)
    split = find_split_domain([*split_dns.tunnelled, *split_dns.unrouted], name)
    if split is None or _is_known_locally(name, daemon, status):
        return {}
    if split in split_dns.unrouted:
        return {"resolver": broken(Fault.RESOLVER_WITHOUT_ROUTE(domains=split.domain, address=split.resolvers[0]))}
    if is_confined(os.geteuid()):
        return {"resolver": unknown("not asked because this command runs as the agent's user")}

    responses = []
    for version in (4, 6):
        response = _ask(status, split.resolvers, name, version=version)
        if response is None:
            break
        responses.append(response)
    addresses = [address for response in responses for address in response.addresses]

    asked = " or ".join(map(str, split.resolvers))
    steps = {}
    if addresses:
        steps["resolver"] = ok(f"{asked} has {abbreviate_list(addresses)} for {Name(name)}")
    elif responses and responses[0].is_failure:
        steps["resolver"] = broken(Fault.RESOLVER_FAILS(server=asked, name=Name(name)))
    elif responses:
        steps["resolver"] = broken(Fault.RESOLVER_LACKS_NAME(server=asked, name=Name(name)))
    else:
        examiner = TunnelExaminer(daemon, status)
        resolver = split.resolvers[0]
        steps = examine_subnet_route(examiner, status, daemon.get(MemberList).members, resolver)
        if find_cause(steps) is None:
            steps["resolver"] = broken(_explain_silence(examiner, status, resolver))

    # Only look the name up as programs do if that doesn't give it away.
    if split_dns.fault is not None:
        steps["split DNS"] = broken(split_dns.fault)
    elif addresses:
        found = resolve(name)
        if found is not None and ip_address(found) in addresses:
            steps["split DNS"] = ok(f"programs on this host get {found}")
        else:
            steps["split DNS"] = broken(Fault.LOOKUP_DIFFERS(name=Name(name), answer=found or "no address"))
    return steps


def _extract_name(target: str) -> str:
    host, _, _ = target.partition(":")
    return host.lower().removesuffix(".")


def _is_known_locally(name: str, daemon: Daemon, status: NodeStatus) -> bool:
    """Return whether `name` is a node's, or is in the hosts file, which comes before the DNS."""
    if any(node.raw.lower() == name for node in (status.node.name, *(peer.name for peer in status.peers))):
        return True
    with suppress(OSError):
        if name in parse_names(read_text("/etc/hosts").encode(errors="surrogateescape")):
            return True
    return find_own_line(name, daemon.interface) is not None


def _ask(status: NodeStatus, resolvers: Sequence[Address], name: str, *, version: int) -> Response | None:
    """Return a resolver's response to a query for the addresses of `name`, or None if none responds."""
    from wesher.common.dns.messages import encode_query, parse_query  # noqa: PLC0415 - dnspython is slow to import
    from wesher.common.dns.transport import ask_in_turn  # noqa: PLC0415

    message = encode_query(name, version, secrets.randbits(16))
    query = parse_query(message)
    if query is None:
        raise UserError(f"{Name(name)} is not a valid name")

    # From any other source, the query could go to a local resolver that has the same address.
    if status.node.overlay_addr is None:
        return None
    servers = [Resolver(str(address), source=str(status.node.overlay_addr)) for address in resolvers]
    if len(servers) == 1:  # one lost packet is no fault
        servers *= 2
    return ask_in_turn(query, message, socket.SOCK_DGRAM, servers, lambda response: not response.is_failure)


def _explain_silence(examiner: TunnelExaminer, status: NodeStatus, resolver: Address) -> Diagnosis:
    for accepted in status.subnets:
        if resolver in accepted.subnet and accepted.gateway is not None:
            forbidden = examiner.find_forbidding_rule(accepted.gateway, DNS_PORT, resolver)
            if forbidden:
                return forbidden
    return Fault.RESOLVER_SILENT(address=resolver)
