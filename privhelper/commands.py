"""The eight commands. Each checks its records (protocol.py) against bounds.py first, unless they only remove a peer
or a name."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from privhelper.bounds import MAX_RULES, Address, Bounds, make_refusal
from privhelper.hosts import HostsFile, parse_names
from privhelper.protocol import (
    READING_HEADER,
    Access,
    AccessAction,
    AddressAction,
    Command,
    HostsAction,
    HostsLine,
    LinkAction,
    PeerAction,
    PeerChange,
    ReadAction,
    Route,
    RouteAction,
    Rule,
    RulesAction,
)
from privhelper.routing import Routing

if TYPE_CHECKING:  # a node only loads those that it uses
    from privhelper.access import AccessTable
    from privhelper.wireguard_go import UserspaceDevice
    from privhelper.wireguard_kernel import KernelDevice


class Commands(NamedTuple):
    """Methods raise OSError if a record is out of bounds, or a change is refused."""

    bounds: Bounds
    device: KernelDevice | UserspaceDevice
    routing: Routing
    hosts: HostsFile | None  # None if the hosts file isn't managed
    access: AccessTable | None  # None without access rules

    def set_peer(self, _action: PeerAction, peers: Sequence[PeerChange]) -> None:
        for peer in peers:
            self.bounds.check_peer(peer)
        self.device.change_peers(peers)

    def set_addr(self, action: AddressAction, addresses: Sequence[Address]) -> None:
        for address in addresses:
            self.bounds.check_own_address(address)
        for address in addresses:
            self.routing.change_address(action, address)

    def write_hosts(self, action: HostsAction, lines: Sequence[HostsLine]) -> bytes | None:
        """A line that is out of bounds is left out, because one odd name must not stop all the others."""
        hosts = self._get_hosts()
        if action is HostsAction.DISABLE_OTHERS:  # only takes lines of ours away, so there is nothing to check
            for address in {line.address for line in lines}:
                hosts.disable(address, except_for=[line.name for line in lines if line.address == address])
            return None

        operators_names = parse_names(hosts.read())
        allowed = [line for line in lines if self.bounds.allows_line(line) and line.name.lower() not in operators_names]

        first_names = {line.address: line.name for line in allowed if not line.is_further}
        further_names = {line.name: line.address for line in allowed if line.is_further}
        was_missing = hosts.write(first_names, further_names, at_exit=action is HostsAction.WRITE_AT_EXIT)
        return bytes([was_missing])

    def set_route(self, action: RouteAction, routes: Sequence[Route]) -> None:
        for route in routes:
            self.bounds.check_route(route, replaces=action is RouteAction.REPLACE)
        for route in routes:
            self.routing.change_route(action, route)

    def set_rules(self, action: RulesAction, rules: Sequence[Rule]) -> bytes:
        """These are routing rules, as in `ip rule`."""
        if len(rules) > MAX_RULES:
            raise make_refusal("so many routing rules")
        for rule in rules:
            if action is RulesAction.FOR_OVERLAY_NET:
                self.bounds.check_overlay_rule(rule)
            else:
                self.bounds.check_subnet_rule(rule)
        was_missing = self.routing.replace_rules(action, rules)
        return bytes([was_missing])

    def set_access(self, action: AccessAction, records: Sequence[Access]) -> None:
        """Promise 4. The table outlives this process, so only DELETE_TABLE ends the filtering."""
        if self.access is None:
            raise make_refusal("access rights on a node without access rules")

        match action:
            case AccessAction.GRANT:
                self.access.add_members(self._check_members(self.access, records))
            case AccessAction.WITHDRAW:
                self.access.remove_members(self._check_members(self.access, records))
            case AccessAction.PREPARE:
                for record in records:
                    self.access.prepare(record.checksum)
            case AccessAction.SWITCH:
                for record in records:
                    self.access.switch(record.checksum)
            case AccessAction.DELETE_TABLE:
                if self.routing.has_link():  # otherwise the peers and the key have gone with it
                    self.device.clear()
                self.access.delete()

    def set_link(self, action: LinkAction, _records: Sequence[object]) -> None:
        match action:
            case LinkAction.RESTORE:
                self.routing.restore_link()
            case LinkAction.LISTEN:
                self.device.listen()
            case LinkAction.CLEAR:
                self.device.clear()
            case LinkAction.DELETE:
                self.routing.delete_link()

    def read(self, action: ReadAction, _records: Sequence[object]) -> bytes:
        """Promise 6: a `Reading` has no private key, and no other result or error has anything from the device."""
        if action is ReadAction.HOSTS_FILE:
            return self._get_hosts().read()
        reading = self.device.read()
        return READING_HEADER.pack(reading.has_key, reading.port) + reading.peers

    def run(self, command: Command, action: IntEnum, records: Sequence[object]) -> bytes:
        """Carry out a decoded command, and return its result."""
        methods: dict[Command, Callable[[Any, Any], bytes | None]] = {
            Command.SET_PEER: self.set_peer,
            Command.SET_ADDR: self.set_addr,
            Command.WRITE_HOSTS: self.write_hosts,
            Command.SET_ROUTE: self.set_route,
            Command.SET_RULES: self.set_rules,
            Command.SET_ACCESS: self.set_access,
            Command.SET_LINK: self.set_link,
            Command.READ: self.read,
        }
        return methods[command](action, records) or b""

    def _get_hosts(self) -> HostsFile:
        if self.hosts is None:
            raise make_refusal("names on a node that leaves the hosts file alone")
        return self.hosts

    def _check_members(self, access: AccessTable, records: Sequence[Access]) -> list[tuple[Address, str]]:
        """Return each record's address and set, provided that those are an overlay address and a set of nodes."""
        members = []
        for address, set_name, _ in records:
            if address is None or set_name not in access.node_sets:
                raise make_refusal("a change to anything but the members of the nodes' sets")
            self.bounds.check_overlay_address(address)
            members.append((address, set_name))
        return members
