"""The requests that a running agent serves on its control socket.

    GET   /status /members /graph /key /keys /invitation /signed /metrics
          /events /events/old /events/new, which are streams
    POST  /leave /forget /key/rotate /key/use /key/replace /statements /tunnel /rules /direct

Anyone who can connect to the socket may send all of them. Reading the cluster key needs no further permission, because
such a user can already take the node out of the mesh.
"""

from __future__ import annotations

import base64
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from privhelper.bounds import Address
from wesher.agent.api.metrics import MetricsPage, format_metrics
from wesher.agent.api.public import build_public_view
from wesher.agent.api.server import CommandHandler, QueryHandler
from wesher.agent.api.status import build_members, build_status, build_waiting
from wesher.agent.api.topology import MAX_CONCURRENT_QUERIES, TopologyQuery, build_graph
from wesher.agent.core import Core
from wesher.agent.discovery.join import list_endpoints
from wesher.agent.events import EventHistory
from wesher.agent.helper.client import HelperClient
from wesher.agent.keys.keys import Keys
from wesher.agent.leave import LeaveCommand
from wesher.agent.subnets import Subnets
from wesher.agent.swim.member import Identity, Member
from wesher.agent.tunnels.tunnels import Tunnels
from wesher.common.config.options import describe_value, is_dns_name, list_shared_contacts
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.node import has_claim, is_hidden, is_transient, read_overlay_addr
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.endpoint import Endpoint, is_private
from wesher.common.wire.messages import NodeState
from wesher.common.wire.timestamps import MIN_VALID_TIME_S
from wesher.common.wording.faults import CommandRefused, Fault
from wesher.common.wording.text import escape_name

MAX_CONTACTS: Final = 5  # a token has to fit on one line
MAX_DNS_NAMES: Final = 2
MAX_PORT_CONTACTS: Final = 2

log = logging.getLogger("agent")


class ControlApi:
    """The handlers of the control socket's requests. `list_problems` returns this node's encoded faults."""

    def __init__(
        self,
        core: Core,
        helper: HelperClient,
        tunnels: Tunnels,
        keys: Keys,
        subnets: Subnets,
        leave: LeaveCommand,
        history: EventHistory,
        list_problems: Callable[[], list[str]],
    ) -> None:
        self._core = core
        self._node = core.node
        self._local_node = core.local_node
        self._helper = helper
        self._tunnels = tunnels
        self._keys = keys
        self._subnets = subnets
        self._leave = leave
        self._history = history
        self._list_problems = list_problems
        self._topology = TopologyQuery(core.node, core.gossip, tunnels.reporter, core.rng)
        self._started_at = monotonic()

    def get_routes(self) -> dict[str, QueryHandler]:
        """Return the handlers for GET, by path."""
        return {
            "/status": self.get_status,
            "/members": self.get_members,
            "/graph": self.query_graph,
            "/key": self.get_cluster_key,
            "/keys": self._keys.rotation.list_keys,
            "/invitation": self.get_invitation,
            "/signed": self._keys.statements.list_statements,
            "/events": self.stream_events,
            "/events/old": partial(self.stream_events, new=False),
            "/events/new": partial(self.stream_events, old=False),
            "/metrics": MetricsPage(self.render_metrics).get,
        }

    def get_commands(self) -> dict[str, CommandHandler]:
        """Return the handlers for POST, by path."""
        return {
            "/leave": self._leave.handle_request,
            "/forget": self.forget_member,
            "/key/rotate": self._keys.rotation.rotate_key,
            "/key/use": self._keys.rotation.use_key,
            "/key/replace": self._keys.rotation.replace_keys,
            "/statements": self._keys.statements.add_statements,
            "/tunnel": self.query_tunnel_ends,
            "/rules": self.query_rules,
            "/direct": self.try_direct_path,
        }

    async def get_status(self) -> dict[str, Any]:
        """Return the answer to `wesher status --json`."""
        return await self._build_status(time.time())

    async def _build_status(self, unix_time: float) -> dict[str, Any]:
        """Read the tunnels from the helper, and combine them with what every part of the agent knows."""
        tunnels = await self._tunnels.peer_sync.read_status()
        return build_status(
            session=self._local_node.session,
            gossip_key=self._local_node.ownership.gossip_key,
            me=self._node.me,
            uptime=monotonic() - self._started_at,
            health_score=self._node.health_score,
            members=self._list_members(),
            refused=self._tunnels.peer_sync.refused,
            tunnels=tunnels,
            round_trips=self._node.round_trips,
            missed_pings=self._node.missed_pings,
            failed_dials=self._core.gossip.failed_dials,
            unix_time=unix_time,
            problems=self._list_problems(),
            subnets=self._subnets.report.list_accepted(),
            routes=self._subnets.report.list_routes(),
            traversals=self._tunnels.puncher.explain(),
            carriers=self._tunnels.peer_sync.path_monitor.carriers.remotes,
            narrow=self._tunnels.peer_sync.path_monitor.list_names_avoiding_narrow_paths(),
            waiting=self._list_waiting(),
        )

    def _list_waiting(self) -> list[dict[str, Any]]:
        now = monotonic()
        revoked = self._local_node.ownership.statements.revoked
        return build_waiting(self._node.list_waiting(now), revoked, self._node.get_live_others(), now)

    async def get_members(self) -> dict[str, Any]:
        """Return the answer to `wesher members --json`."""
        return {"members": self._list_members()}

    async def get_public_view(self) -> dict[str, Any]:
        """Return what `wesher status`, `members` and `ip` show to a user who may not use the control socket."""
        return build_public_view(await self.get_status(), self._list_members())

    def _list_members(self) -> list[dict[str, Any]]:
        ownership = self._local_node.ownership
        return build_members(
            me=self._node.me,
            members=self._node.members(),
            now=monotonic(),
            seconds_since_2020=seconds_since_2020(),
            retained=self._tunnels.peer_sync.retained,
            known_nodes=self._core.known_nodes.nodes,
            ownership=ownership if ownership.has_owner else None,
        )

    async def query_graph(self) -> dict[str, Any]:
        """Return the answer to `wesher graph --json`, after asking the members whom they can see."""
        handshakes = await self._tunnels.status.read_handshakes()
        views = await self._topology.query_members()
        return build_graph(me=self._node.me, members=self._node.members(), own_handshakes=handshakes, views=views)

    async def get_cluster_key(self) -> dict[str, str]:
        """Return the key that gossip encrypts with, for `wesher key show`."""
        return {"cluster_key": base64.b64encode(self._node.keyring.keys()[0]).decode("ascii")}

    async def get_invitation(self) -> dict[str, Any]:
        """Return the answer to `wesher invite`: the cluster key, the mesh-wide settings, and some nodes to join.

        Only nodes with a tunnel are offered, because their names are known to be valid. `wesher join` rejects a token
        that contains an invalid name.
        """
        pinned = self._local_node.session.pinned
        identity = self._node.identity
        active_peers = self._tunnels.peer_sync.active_peers
        members = [
            member for member in self._node.members() if member.state is NodeState.ALIVE and member.name in active_peers
        ]
        contacts = [{"name": name, "addr": str(ip)} for name, ip in choose_contacts(identity, members)]

        # Also offer two kinds of contact from this node's own --join: those at an unusual port, and DNS names.
        dns_names = []
        other_port_contacts = []
        for contact in self._core.config.join:
            usual_ports = (0, identity.port)  # 0 means that --join names no port
            if contact.port not in usual_ports:
                other_port_contacts.append(contact)
            elif is_dns_name(contact.host):
                dns_names.append(contact.host)
        usable_elsewhere = list_shared_contacts(other_port_contacts)  # without those that only this host can use
        port_contacts = [str(contact) for contact in usable_elsewhere]

        cluster_key = await self.get_cluster_key()
        return {
            **cluster_key,
            "name": identity.name,
            "hidden": identity.is_hidden,
            "contacts": contacts,
            "dns_names": dns_names[:MAX_DNS_NAMES],
            "port_contacts": port_contacts[:MAX_PORT_CONTACTS],
            "overlay_net": str(pinned.overlay_net),
            "cluster_port": identity.port,
            "wireguard_port": pinned.wireguard_port,
            "hosts_suffix": pinned.hosts_suffix,
            "owner": describe_value(pinned.owners),
        }

    async def query_tunnel_ends(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Ask both ends of a tunnel how they reach each other, for `wesher why`. The answer lists the near end first.

        The argument `name` is the far end, and `other` is the near end, by default this node. Raise CommandRefused if
        they aren't strings, or if the optional `destination` isn't an IP address. This request changes nothing, and is
        a POST because it takes arguments.
        """
        far_name = arguments.get("name")
        near_name = arguments.get("other", self._node.identity.name)
        if not isinstance(far_name, str) or not isinstance(near_name, str):
            raise CommandRefused(Fault.BAD_REQUEST.encode())

        destination = None
        if "destination" in arguments:
            try:
                destination = ip_address(str(arguments["destination"]))
            except ValueError:
                raise CommandRefused(Fault.BAD_REQUEST.encode()) from None
        return await self._topology.query_ends(near_name, far_name, destination)

    async def query_rules(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Ask the members `names` for their access rules. Raise CommandRefused if they are too many for one round, or
        if the mesh has no owner, and so no rules."""
        names = arguments.get("names")
        if not isinstance(names, list) or len(names) > MAX_CONCURRENT_QUERIES:
            raise CommandRefused(Fault.BAD_REQUEST.encode())
        if not self._local_node.ownership.has_owner:
            raise CommandRefused(Fault.BAD_REQUEST.encode())
        return await self._topology.query_rules(str(name) for name in names)

    async def try_direct_path(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Attempt NAT traversal to the peer `name` if that is due, and answer with the status once it is over. Raises
        CommandRefused without a name."""
        name = arguments.get("name")
        if not isinstance(name, str):
            raise CommandRefused(Fault.BAD_REQUEST.encode())
        await self._tunnels.puncher.try_now(name)
        return await self.get_status()

    async def stream_events(self, *, old: bool = True, new: bool = True) -> Iterator[object]:
        """Return the lines of `wesher events --json`: those of the last hour if `old`, and later ones if `new`."""
        return self._history.refresh_and_read(old=old, new=new)

    async def render_metrics(self) -> bytes:
        """Return the answer to `GET /metrics`, bypassing its cache."""
        unix_time = time.time()
        relay = self._core.gossip.relay
        return format_metrics(
            await self._build_status(unix_time),
            unix_time=unix_time,
            active_names=self._tunnels.peer_sync.active_peers.keys(),
            max_peers=self._local_node.session.pinned.max_peers,
            queued_broadcasts=self._node.queued_broadcasts,
            gossip_errors=self._node.counters,
            helper_requests=self._helper.request_count,
            helper_request_bytes=self._helper.request_bytes,
            relayed_packets=relay.queues.packets if relay else 0,
            relayed_bytes=relay.queues.bytes if relay else 0,
            punch_results=self._tunnels.puncher.results,
            ignored_nodes=len(self._keys.statements.ignored_names),
        )

    async def get_metrics_targets(self, port: int) -> list[dict[str, Any]]:
        """Return this node and its peers as Prometheus targets (http_sd_configs), all at this node's metrics `port`.

        A node that has failed or was shut down stays a target until it is forgotten or revoked, so that Prometheus
        notices its absence. Go nodes, whose metadata lacks an address claim, are omitted, since they have no metrics.
        """
        peers = self._tunnels.peer_sync.active_peers
        addresses = {}
        for member in self._node.members():
            if member.name in peers and has_claim(member.meta):
                addresses[member.name] = peers[member.name].overlay_addr
        addresses[self._node.identity.name] = self._local_node.session.address

        overlay_net = self._local_node.session.pinned.overlay_net
        taken_addresses = set(addresses.values())
        for node in self._core.known_nodes.list_except(addresses):
            address = read_overlay_addr(node.meta)
            if address is None or address not in overlay_net or address in taken_addresses:
                continue
            if self._is_expected_back(node):
                addresses[node.name] = address

        return [
            {"targets": [str(Endpoint(address, port))], "labels": {"instance": name}}
            for name, address in sorted(addresses.items())
        ]

    def _is_expected_back(self, node: SavedNode) -> bool:
        """Return whether a remembered node is a permanent wesher node that has had a tunnel. The helper blocks the
        address of such a node, whereas one that it has refused could be any host's."""
        meta = node.meta or b""
        if node.last_state is LastState.REVOKED or is_transient(meta) or not has_claim(meta):
            return False
        peer_sync = self._tunnels.peer_sync
        if node.name in peer_sync.active_peers or node.name in peer_sync.names:
            return True
        has_hosts_file = bool(self._local_node.session.pinned.hosts_file)  # without one, the helper reports no names
        return node.has_answered and not has_hosts_file

    async def forget_member(self, arguments: Mapping[str, Any]) -> dict[str, str]:
        """Handle `wesher forget NAME`: have the whole mesh forget a member, and return once this node has.

        Raise CommandRefused if the member is alive or unknown, or if this node's clock is not set. This node's own
        former name would count as unknown, so to forget that, the caller sets `is_former_name`.
        """
        name = arguments.get("name")
        if not isinstance(name, str):
            raise CommandRefused(Fault.BAD_REQUEST.encode())

        if name == self._node.identity.name:
            raise CommandRefused(Fault.IS_THIS_NODE.encode(escape_name(name)))
        member = self._node.get_member(name)
        if member is not None and member.is_live:
            raise CommandRefused(Fault.IS_ALIVE.encode(escape_name(name)))
        is_former_name = arguments.get("is_former_name") is True
        if name not in self._list_known_names() and not is_former_name:
            raise CommandRefused(Fault.NOT_KNOWN.encode(escape_name(name)))
        if seconds_since_2020() < MIN_VALID_TIME_S:
            raise CommandRefused(Fault.CLOCK_NOT_SET.encode())

        log.info("forgetting %s, as requested by wesher forget", ascii(name))
        self._node.forget(name, monotonic())
        self._core.gossip.process_output()
        await self._local_node.save()
        return {"forgotten": name}

    def _list_known_names(self) -> set[str]:
        """Return the names of all nodes that gossip, the state file or the peer sync still knows."""
        names = {member.name for member in self._node.members()}
        names.update(node.name for node in self._core.known_nodes.nodes)
        names.update(peer.name for peer in self._tunnels.peer_sync.retained)
        names.update(self._tunnels.peer_sync.names)
        return names


def choose_contacts(identity: Identity, members: Iterable[Member]) -> list[tuple[str, Address]]:
    """Return the names and addresses for a token: this node first, then public `members`, then private ones.

    Hidden members are left out, because a new node has no tunnel to them yet. So are transient members, because the
    token would outlive them. If this node is hidden itself, it is only listed when there is no other contact.
    """
    member_contacts = _list_member_contacts(members)
    if not identity.is_hidden:
        # Behind a cloud's NAT, `own_ip` is the private address, for new nodes in the same cloud. `alternate_ip` is for
        # those that have only the other IP version.
        own_addresses = dict.fromkeys((identity.endpoint.ip, identity.own_ip, identity.alternate_ip))
        own_contacts = [(identity.name, ip) for ip in own_addresses if ip is not None]
        return (own_contacts + member_contacts)[:MAX_CONTACTS]
    if member_contacts:
        return member_contacts[:MAX_CONTACTS]
    return [(identity.name, identity.own_ip)]


def _list_member_contacts(members: Iterable[Member]) -> list[tuple[str, Address]]:
    """Return the names and addresses of the `members` that are neither hidden nor transient, public addresses first."""
    public_contacts = []
    private_contacts = []
    for member in members:
        if is_hidden(member.endpoint.ip, member.meta) or is_transient(member.meta):
            continue
        for endpoint in list_endpoints(member):
            if is_private(endpoint.ip):
                private_contacts.append((member.name, endpoint.ip))
            else:
                public_contacts.append((member.name, endpoint.ip))
    return public_contacts + private_contacts
