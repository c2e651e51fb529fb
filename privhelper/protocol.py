"""The commands that the warden sends over a SOCK_STREAM socket pair, and the only code that decodes them.

    command   command u8 | action u8 | count u32 | that many records, in the command's layout          big-endian
    reply     errno u16 | length u32 | the result, or the text of the error

Each command gets one reply. An errno means that a record is out of bounds (EPERM), or that the kernel, WireGuard or the
file has refused a change, and the command may then have been carried out in part. Only a broken or hostile warden sends
anything but these layouts, so that ends the helper. One launcher starts both ends, so there is no version.
"""

import struct
from collections.abc import Callable, Mapping
from enum import IntEnum, auto
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple

from privhelper.bounds import Address, Network

CONFIGURATION_FD: Final = 3  # where the helper finds the JSON that the launcher has written

HEADER: Final = struct.Struct("!B B I")
REPLY: Final = struct.Struct("!H I")

MAX_RECORDS: Final = 1 << 17
"""The longest command has every line of the hosts file, which can't hold more than this."""

MAX_SUBNETS: Final = 16  # of one peer, as in --accept-routes


class Command(IntEnum):
    SET_PEER = auto()
    SET_ADDR = auto()
    WRITE_HOSTS = auto()
    SET_ROUTE = auto()
    SET_RULES = auto()
    SET_ACCESS = auto()
    SET_LINK = auto()
    READ = auto()


# --- the actions and the records of each command. In a layout, `Np` is a length byte and up to N - 1 bytes. An address
# has 4 or 16 bytes, a network has one more for its prefix length, and none stands for None.


class PeerAction(IntEnum):
    SET = auto()


class PeerChange(NamedTuple):
    """A peer to add or update or, without an `address`, to remove."""

    public_key: bytes
    address: Address | None = None
    endpoint: Address | None = None  # without one, WireGuard keeps the one that it has, or learns one
    port: int = 0
    replaces_ips: bool = False  # drops its packets for a moment; otherwise it keeps its former allowed IPs too
    subnets: tuple[Network, ...] = ()

    @property
    def allowed_ips(self) -> list[Network]:
        """What WireGuard sends to the peer and accepts from it. If another peer has one of these, it loses it."""
        return [] if self.address is None else [ip_network(self.address.packed), *self.subnets]


def _decode_peer(key: bytes, address: bytes, endpoint: bytes, port: int, replaces: int, *subnets: bytes) -> PeerChange:
    return PeerChange(
        public_key=key,
        address=ip_address(address) if address else None,
        endpoint=ip_address(endpoint) if endpoint else None,
        port=port,
        replaces_ips=bool(replaces),
        subnets=tuple(_decode_network(subnet) for subnet in subnets if subnet),
    )


class AddressAction(IntEnum):
    ADD = auto()
    DELETE = auto()


class HostsAction(IntEnum):
    WRITE = auto()  # makes the records our only lines; the result is one byte, 1 if a first name was missing
    WRITE_AT_EXIT = auto()  # the same, for the last time (`HostsFile.write`)
    DISABLE_OTHERS = auto()  # disables our lines for the records' addresses, except those with the records' names


class HostsLine(NamedTuple):
    address: Address
    name: str
    is_further: bool = False  # it follows the first name of its address, which a reverse lookup finds


def _decode_line(address: bytes, name: bytes, is_further: int) -> HostsLine:
    return HostsLine(ip_address(address), name.decode("ascii"), bool(is_further))


class RouteAction(IntEnum):
    ADD = auto()  # in front of the routes with the same destination and metric
    APPEND = auto()  # behind them
    REPLACE = auto()  # the first of them
    DELETE = auto()


class Sizes(NamedTuple):
    """A route's MTU and advertised MSS in bytes, or 0 for the link's."""

    mtu: int = 0
    mss: int = 0


class Route(NamedTuple):
    """The route that leads an overlay address or a subnet into the tunnel, or the one that blocks it."""

    to: Address | Network
    is_blocking: bool = False
    sizes: Sizes | None = None  # of a tunnel route. For a deletion, None matches any, and zeros only match zeros


def _decode_route(to: bytes, is_blocking: int, has_sizes: int, mtu: int, mss: int) -> Route:
    destination = ip_address(to) if len(to) in (4, 16) else _decode_network(to)
    return Route(destination, bool(is_blocking), Sizes(mtu, mss) if has_sizes else None)


class RulesAction(IntEnum):
    """The records become our only routing rules of that kind. The result is one byte, 1 if one was missing."""

    FOR_OVERLAY_NET = auto()
    FOR_SUBNETS = auto()


Ports = tuple[int, int]  # the first and the last


class Rule(NamedTuple):
    """A routing rule, which sends the packets for `to` that match all other fields to `table`.

    With NO_TABLE, they skip to the last step instead. There, such a rule is only the target of those jumps.
    """

    to: Network
    table: int
    step: int = 0  # up to LAST_STEP
    overlay_priority: int = 0  # the priority of LAST_STEP
    min_prefix: int = 0  # ignore the table's routes that are wider than this
    source: Network | None = None
    is_local: bool = False  # only this host's own packets, and no forwarded ones
    mark: int = 0
    uid: int | None = None
    protocol: int = 0
    source_ports: Ports | None = None
    destination_ports: Ports | None = None


def _decode_rule(*fields: Any) -> Rule:
    to, table, step, overlay_priority, min_prefix, source, is_local, mark, has_uid, uid, protocol, *ports = fields
    return Rule(
        to=_decode_network(to),
        table=table,
        step=step,
        overlay_priority=overlay_priority,
        min_prefix=min_prefix,
        source=_decode_network(source) if source else None,
        is_local=is_local,
        mark=mark,
        uid=uid if has_uid else None,
        protocol=protocol,
        source_ports=(ports[0], ports[1]) if ports[0] else None,
        destination_ports=(ports[2], ports[3]) if ports[2] else None,
    )


class AccessAction(IntEnum):
    GRANT = auto()  # adds each address to its set
    WITHDRAW = auto()  # removes it, if it is there
    PREPARE = auto()  # adds the sets and chains of root's new rules
    SWITCH = auto()  # puts those rules in force
    DELETE_TABLE = auto()


class Access(NamedTuple):
    """GRANT and WITHDRAW use the first two fields. PREPARE and SWITCH use the last."""

    address: Address | None = None
    set_name: str = ""
    checksum: int = 0  # of root's file of new rules, as the warden has read it


def _decode_access(address: bytes, set_name: bytes, checksum: int) -> Access:
    return Access(ip_address(address) if address else None, set_name.decode("ascii"), checksum)


class LinkAction(IntEnum):
    RESTORE = auto()  # its alias and MTU, and that it is up
    LISTEN = auto()  # on WireGuard's port
    CLEAR = auto()  # removes the peers and the private key, which no command brings back
    DELETE = auto()


class ReadAction(IntEnum):
    PEERS = auto()  # the result is READING_HEADER, and then the peers
    HOSTS_FILE = auto()


class Reading(NamedTuple):
    """What a WireGuard device says about itself."""

    has_key: bool  # no other program has changed the key that the launcher gave the device
    port: int
    peers: bytes  # in the device's own format


READING_HEADER: Final = struct.Struct("!? H")  # the first two fields


def _decode_network(packed: bytes) -> Network:
    return ip_network((packed[:-1], int.from_bytes(packed[-1:], "big")))


class Format(NamedTuple):
    actions: type[IntEnum]
    layout: struct.Struct = struct.Struct("")  # of one record
    decode: Callable[..., Any] = tuple


FORMATS: Final[Mapping[Command, Format]] = {
    Command.SET_PEER: Format(PeerAction, struct.Struct("!32s 17p 17p H ?" + " 18p" * MAX_SUBNETS), _decode_peer),
    Command.SET_ADDR: Format(AddressAction, struct.Struct("!17p"), ip_address),
    Command.WRITE_HOSTS: Format(HostsAction, struct.Struct("!17p 255p ?"), _decode_line),
    Command.SET_ROUTE: Format(RouteAction, struct.Struct("!18p ? ? H H"), _decode_route),
    Command.SET_RULES: Format(RulesAction, struct.Struct("!18p I B I B 18p ? I ? I B 4H"), _decode_rule),
    Command.SET_ACCESS: Format(AccessAction, struct.Struct("!17p 256p I"), _decode_access),
    Command.SET_LINK: Format(LinkAction),
    Command.READ: Format(ReadAction),
}


def receive_command(receive: Callable[[int], bytes]) -> tuple[Command, IntEnum, list[Any]]:
    """Return the next command with its action and its records. `receive` returns exactly the number of bytes that it is
    asked for. Raises ValueError if the command is malformed."""
    number, action_number, count = HEADER.unpack(receive(HEADER.size))
    command = Command(number)
    actions, layout, decode = FORMATS[command]
    action = actions(action_number)

    if count == 0:
        return command, action, []
    if count > MAX_RECORDS or layout.size == 0:
        raise ValueError("too many records")
    return command, action, [decode(*fields) for fields in layout.iter_unpack(receive(count * layout.size))]
