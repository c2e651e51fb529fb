"""The warden's end of the helper's commands (privhelper/protocol.py), as the objects that `Mesh` works with.

Each method waits for its reply, so changes happen in the order of the calls. It raises the OSError with which the
helper has answered, or HelperGone.
"""

import socket
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum
from typing import Final

from privhelper.bounds import Address, Network
from privhelper.protocol import (
    FORMATS,
    HEADER,
    MAX_SUBNETS,
    READING_HEADER,
    REPLY,
    AccessAction,
    AddressAction,
    HostsAction,
    LinkAction,
    PeerAction,
    ReadAction,
    Reading,
    Route,
    RouteAction,
    Rule,
    RulesAction,
    Sizes,
)
from wesher.warden.protocol import Peer

Fields = tuple[object, ...]
"""One record, in the order of its layout."""

_COMMAND_OF: Final = {command_format.actions: command for command, command_format in FORMATS.items()}


class HelperGone(Exception):
    """The helper has exited, perhaps in the middle of a command. This is no OSError, because nothing may carry on."""


def encode_command(action: IntEnum, records: Sequence[Fields] = ()) -> bytes:
    command = _COMMAND_OF[type(action)]
    layout = FORMATS[command].layout
    return HEADER.pack(command, action, len(records)) + b"".join(layout.pack(*fields) for fields in records)


class Helper:
    """The connection to the helper. It never speaks unasked, so `socket` only becomes readable when it exits."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection

    def wait_until_ready(self) -> list[str]:
        """Wait until the helper is in its sandbox, and return its warnings about missing layers."""
        return self._receive_reply().decode().splitlines()

    def call(self, action: IntEnum, records: Sequence[Fields] = ()) -> bytes:
        """Send the command that has `action`, and return its result. Raises OSError or HelperGone."""
        try:
            self.socket.sendall(encode_command(action, records))
        except ConnectionError:
            raise HelperGone from None
        return self._receive_reply()

    def ping(self) -> None:
        """Raise HelperGone unless the helper still answers."""
        self.call(AddressAction.ADD, [])

    def _receive_reply(self) -> bytes:
        error_number, length = REPLY.unpack(self._receive(REPLY.size))
        result = self._receive(length)
        if error_number:
            raise OSError(error_number, result.decode())
        return result

    def _receive(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            try:
                part = self.socket.recv(size - len(data))
            except ConnectionError:
                raise HelperGone from None
            if not part:
                raise HelperGone
            data += part
        return bytes(data)


class Device:
    """The WireGuard device, whose peers listen on `port` unless they say otherwise.

    With wireguard-go, `lifeline` is a socket that becomes readable once that can't be used any more.
    """

    def __init__(self, helper: Helper, port: int, lifeline: socket.socket | None = None) -> None:
        self._helper = helper
        self._port = port
        self._lifeline = lifeline
        self._batch: list[Fields] | None = None  # inside `batch`, the records that are waiting to be sent

    @contextmanager
    def batch(self) -> Iterator[None]:
        """With wireguard-go, send the changes to peers in one command at the end of the block. If that fails, nobody
        knows which were made, so we give wireguard-go up. The kernel is quick enough to get each change at once."""
        if self._lifeline is None:
            yield
            return

        records: list[Fields] = []
        self._batch = records
        try:
            yield
        finally:
            self._batch = None
            try:
                self._change_peers(*records)
            except OSError:
                self._lifeline.shutdown(socket.SHUT_RDWR)
                raise

    def set_peer(self, peer: Peer, allowed_ips: Sequence[Network], *, sets_endpoint: bool, replaces_ips: bool) -> None:
        """Add or update `peer`, and give it `allowed_ips`, which are its overlay address and then its subnets.

        With `replaces_ips`, WireGuard first removes all the allowed IPs that `peer` had, and drops its packets until
        the new ones are added. Without `sets_endpoint`, it keeps the endpoint that it has, or learns one.
        """
        endpoint = peer.endpoint.packed if sets_endpoint else b""
        subnets = [encode_network(subnet) for subnet in allowed_ips[1:]]
        subnets += [b""] * (MAX_SUBNETS - len(subnets))
        port = peer.port or self._port
        self._change_peers((peer.public_key, peer.overlay_addr.packed, endpoint, port, replaces_ips, *subnets))

    def remove_peer(self, key: bytes) -> None:
        self._change_peers((key, b"", b"", 0, False, *[b""] * MAX_SUBNETS))

    def clear(self) -> None:
        """Remove all peers and the private key."""
        self._helper.call(LinkAction.CLEAR)

    def listen(self) -> None:
        """Set the device's port to the pinned one."""
        self._helper.call(LinkAction.LISTEN)

    def read(self) -> Reading:
        result = self._helper.call(ReadAction.PEERS)
        has_key, port = READING_HEADER.unpack_from(result)
        return Reading(has_key, port, peers=result[READING_HEADER.size :])

    def _change_peers(self, *records: Fields) -> None:
        """Send `records` now, or at the end of the current `batch` if there is one."""
        if self._batch is not None:
            self._batch += records
        elif records:
            self._helper.call(PeerAction.SET, records)


class RemoteRouting:
    """Has the methods of the helper's `Routing` (privhelper/routing.py)."""

    def __init__(self, helper: Helper) -> None:
        self._helper = helper

    def change_address(self, action: AddressAction, address: Address) -> None:
        self._helper.call(action, [(address.packed,)])

    def change_route(self, action: RouteAction, route: Route) -> None:
        to = encode_network(route.to) if isinstance(route.to, Network) else route.to.packed
        mtu, mss = route.sizes or Sizes()
        self._helper.call(action, [(to, route.is_blocking, route.sizes is not None, mtu, mss)])

    def replace_rules(self, action: RulesAction, rules: Sequence[Rule]) -> bool:
        (was_missing,) = self._helper.call(action, [list_rule_fields(rule) for rule in rules])
        return bool(was_missing)

    def restore_link(self) -> None:
        self._helper.call(LinkAction.RESTORE)

    def delete_link(self) -> None:
        self._helper.call(LinkAction.DELETE)


def list_rule_fields(rule: Rule) -> Fields:
    return (
        encode_network(rule.to),
        rule.table,
        rule.step,
        rule.overlay_priority,
        rule.min_prefix,
        b"" if rule.source is None else encode_network(rule.source),
        rule.is_local,
        rule.mark,
        rule.uid is not None,
        rule.uid or 0,
        rule.protocol,
        *(rule.source_ports or (0, 0)),
        *(rule.destination_ports or (0, 0)),
    )


def encode_network(network: Network) -> bytes:
    return network.network_address.packed + bytes([network.prefixlen])


class RemoteHostsFile:
    """Has the methods of the helper's `HostsFile` (privhelper/hosts.py)."""

    def __init__(self, helper: Helper) -> None:
        self._helper = helper

    def read(self) -> bytes:
        return self._helper.call(ReadAction.HOSTS_FILE)

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> bool:
        records = [(address.packed, name.encode("ascii"), False) for address, name in names.items()]
        records += [(address.packed, name.encode("ascii"), True) for name, address in further.items()]
        (was_missing,) = self._helper.call(HostsAction.WRITE_AT_EXIT if at_exit else HostsAction.WRITE, records)
        return bool(was_missing)

    def disable(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        spared_names = except_for or [""]  # it takes a record to name the address, and no line has an empty name
        records = [(address.packed, name.encode("ascii"), False) for name in spared_names]
        self._helper.call(HostsAction.DISABLE_OTHERS, records)


class AccessSets:
    """The nftables sets of the access rules (--allow). Each holds the overlay addresses of the peers whose names match
    its pattern, and `sets` has their names by pattern."""

    def __init__(self, helper: Helper, sets: Mapping[str, str]) -> None:
        self._helper = helper
        self._sets = sets

    def grant(self, address: Address, patterns: Collection[str]) -> None:
        """Add `address` to the sets for `patterns`."""
        self._change_members(AccessAction.GRANT, address, patterns)

    def withdraw(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        """Remove `address` from the sets, except from those for the patterns `except_for`."""
        self._change_members(AccessAction.WITHDRAW, address, self._sets.keys() - except_for)

    def prepare(self, sets: Mapping[str, str], checksum: int) -> None:
        """Add what the rules in root's file need, including their `sets`. `checksum` is that of the file.

        Those sets are kept up to date from now on, even if `switch` fails. Otherwise later rules could come to use a
        set with an address that has changed hands.
        """
        self._helper.call(AccessAction.PREPARE, [(b"", b"", checksum)])
        self._sets = {**self._sets, **sets}

    def switch(self, sets: Mapping[str, str], checksum: int) -> None:
        """Put the rules in root's file in force, and delete the sets other than `sets`."""
        self._helper.call(AccessAction.SWITCH, [(b"", b"", checksum)])
        self._sets = sets

    def delete_table(self) -> None:
        """Stop filtering. The helper first makes sure that the tunnels are gone."""
        self._helper.call(AccessAction.DELETE_TABLE)

    def _change_members(self, action: AccessAction, address: Address, patterns: Collection[str]) -> None:
        if patterns:
            self._helper.call(action, [(address.packed, self._sets[pattern].encode(), 0) for pattern in patterns])
