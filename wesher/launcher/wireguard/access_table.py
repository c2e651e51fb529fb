"""The nftables table that enforces --allow. This writes its rules; the helper fills its sets (privhelper/access.py).

    a packet from a tunnel that is                                        is
    a reply, in a flow that this side is known to have started            accepted
    an ICMP error about the sender's own flow, or one with a subnet       accepted
    ping, gossip, relayed WireGuard or a tunnel test, for this host       accepted
    from a node that a rule names, for one of the rule's ports if any     accepted
    anything else, including packets for containers and subnets           dropped

Linux accepts a packet for any of its addresses on any interface, so a neighbour could simply go around the tunnels:

    any other packet that is                                              is
    for this host, with the source address of a peer                      dropped
    for the overlay address, from this host, its guests or containers     accepted (trusted_links.py)
    for the overlay address, as a reply                                   accepted
    for the overlay address otherwise                                     dropped
    anything else                                                         left to the host's own firewall

The table belongs to one netlink socket, so `nft flush ruleset` leaves it alone. It must also outlive the helper, as the
tunnels do. For that, systemd keeps the socket in its file descriptor store, and from Linux 6.9 on, the kernel keeps the
table even without its socket. With neither, the start is refused.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import ip_network
from typing import Final

from privhelper.access import DELETE_ELEMENTS, DELETE_TABLE, commit, encode_table, encode_text
from privhelper.addressing import MAX_ATTEMPT, Network
from privhelper.netlink import APPEND, CREATE, Change, Netlink, attribute, attributes, connect, nested
from privhelper.options import Pinned
from privhelper.rtnetlink import read_addresses, read_links
from privhelper.rules import own_address
from privhelper.service_manager import ServiceManager
from wesher.host.access_names import name_set, name_table
from wesher.host.files import read_text
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard.trusted_links import TRUSTED_GROUP, TRUSTED_PREFIXES, is_lookalike
from wesher.options import DISCARD_PORT

STORED_FD_NAME: Final = "access"

NETLINK_NETFILTER: Final = 12

# <linux/netfilter/nf_tables.h>. The numbers of the attributes are in the functions that encode them.
_NEW_TABLE: Final = 0xA00
_GET_TABLE: Final = 0xA01
_NEW_CHAIN: Final = 0xA03
_NEW_RULE: Final = 0xA06
_DELETE_RULES: Final = 0xA08
_NEW_SET: Final = 0xA09
_GET_SET: Final = 0xA0A
_DELETE_SET: Final = 0xA0B
_OWNER, _PERSIST = 2, 4  # flags of a table
_TIMEOUT, _DYNAMIC = 0x10, 0x20  # flags of a set
_META_IIFNAME, _META_OIFNAME, _META_NFPROTO, _META_L4PROTO, _META_IIFGROUP = 6, 7, 15, 16, 21
_FIB_SOURCE, _FIB_DESTINATION, _FIB_IIF = 1, 2, 8  # what a route is looked up by
_FIB_OIFNAME, _FIB_TYPE = 2, 3  # what the lookup returns
_RTN_LOCAL: Final = struct.pack("=I", 2)
_CT_STATE, _CT_DIRECTION, _CT_LABELS = 0, 1, 13
_ESTABLISHED, _RELATED, _NEW = 2, 4, 8
_ORIGINAL, _REPLY = b"\0", b"\1"
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_EQUAL, _NOT_EQUAL, _AT_MOST, _AT_LEAST = 0, 1, 3, 5
_DROP, _ACCEPT, _GOTO = 0, 1, -4
_VERDICT_REGISTER, _REGISTER = 0, 1
_PREROUTING, _POSTROUTING = 0, 4

_PRIORITY: Final = -160  # after connection tracking, and before a container's published port is translated
_EARLY_PRIORITY: Final = -450  # before a packet can leave a fragment behind, or change a tracked connection

_OWN_ADDRESS_CHAIN: Final = "to_overlay_address"

_MAYBE_INBOUND: Final = (1 << 127).to_bytes(16, sys.byteorder)
"""The connection tracking label of flows that another node may have started, and that therefore get no replies from a
tunnel. Unlike the mark, it is a bit that other firewalls don't overwrite or route by."""

_SEND_BUFFER_BYTES: Final = 1 << 20
"""All rules go in one message, and the largest table needs a little more than the default. The kernel grants at most
twice net.core.wmem_max."""

_TWINS_TIMEOUT_MS: Final = 10_000

_FIRST_EPHEMERAL_PORT: Final = 32768
_UDP_HEADER_BYTES: Final = 8
_TCP_SYN: Final = b"\2"


def open_access_table(
    pinned: Pinned, cluster_port: int, stored: socket.socket | None, *, has_successor: bool
) -> socket.socket | None:
    """Write the table, and return the socket that owns it, which is `stored` if the service manager has kept the
    previous helper's. Without --allow, remove what an earlier run has left, and return None. Raises LaunchError."""
    manager = ServiceManager(os.environ)
    # A saved ruleset may have brought back an outdated copy of the table; see `name_table`.
    _delete_if_present(name_table(pinned.interface).rstrip())
    if not pinned.allow:
        _delete_if_present(name_table(pinned.interface), stored)
        if stored is not None:
            manager.send(f"FDSTOREREMOVE=1\nFDNAME={STORED_FD_NAME}")
        return None
    has_store = has_successor and "NOTIFY_SOCKET" in os.environ
    flags = choose_table_flags(has_store=has_store)
    try:
        owner = stored or connect(NETLINK_NETFILTER)
        if has_store and stored is None:
            manager.send(f"FDSTORE=1\nFDNAME={STORED_FD_NAME}\nFDPOLL=0", [owner.fileno()])
        owner.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        commit(Netlink(owner), _list_changes(pinned, cluster_port, flags))
    except OSError as error:
        raise _make_nftables_error(error) from None
    return owner


def empty_sets(owner: socket.socket, pinned: Pinned) -> None:
    """Withdraw the rights that an earlier helper has granted, if none of its peers is left. Raises OSError."""
    table = encode_table(name_table(pinned.interface))
    names = {name_set(pinned, rule.pattern) for rule in pinned.allow}
    commit(Netlink(owner), [Change(DELETE_ELEMENTS, table + encode_text(2, name)) for name in names])


def choose_table_flags(*, has_store: bool) -> int:
    """Return the flags that make a table outlive the helper on this kernel, by trying them. Raises LaunchError."""
    table = encode_table(f"wesher-probe-{os.getpid()}")
    for flags in (_OWNER | _PERSIST, _OWNER) if has_store else (_OWNER | _PERSIST,):
        try:
            with closing(Netlink(connect(NETLINK_NETFILTER))) as netfilter:
                commit(netfilter, [_encode_new_table(table, flags), Change(DELETE_TABLE, table)])
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise _make_nftables_error(error) from None
        else:
            return flags
    raise LaunchError(
        "--allow needs nftables in Linux 6.9, or in Linux 5.12 with wesher's systemd units, because its rules would "
        "otherwise vanish in a crash; upgrade the kernel, or run wesher as a service"
    )


def _make_nftables_error(error: OSError) -> LaunchError:
    return LaunchError(
        f"the kernel refuses the rules of --allow: {error.strerror}; it needs the modules nf_tables, nft_ct and "
        "nft_fib_inet"
    )


def _delete_if_present(name: str, owner: socket.socket | None = None) -> None:
    """Delete a table, unless another process owns it."""
    with suppress(OSError):
        if not _is_nftables_loaded():  # asking would load it
            return
        with closing(Netlink(connect(NETLINK_NETFILTER))) as netfilter:
            if netfilter.ask(_GET_TABLE, encode_table(name)):  # asking is much faster than a failed change
                commit(netfilter if owner is None else Netlink(owner), [Change(DELETE_TABLE, encode_table(name))])


def _is_nftables_loaded() -> bool:
    """A part that is built into the kernel is not among the modules, but nfnetlink always has a socket."""
    protocols = {line.split()[1] for line in read_text("/proc/net/netlink").splitlines()}
    modules = {line.split()[0] for line in read_text("/proc/modules").splitlines()}
    return "nf_tables" in modules or (str(NETLINK_NETFILTER) in protocols and "nfnetlink" not in modules)


def _list_changes(pinned: Pinned, cluster_port: int, flags: int) -> Iterator[Change]:
    """Yield the changes that create the table, or replace the rules of an existing one. A pattern that stays keeps the
    addresses in its set, so that a restart loses none of their packets."""
    table = encode_table(name_table(pinned.interface))
    chains = {
        "from_tunnels": (_encode_hook(_PREROUTING, _PRIORITY), _list_incoming_rules(pinned, cluster_port)),
        "to_tunnels": (_encode_hook(_POSTROUTING, _PRIORITY), [_label_backward_connections(pinned)]),
        "forged_sources": (_encode_hook(_PREROUTING, _EARLY_PRIORITY), [_drop_forged_sources(pinned)]),
        "from_outside": (_encode_hook(_PREROUTING, _PRIORITY), _list_outside_rules(pinned)),
        _OWN_ADDRESS_CHAIN: (b"", _list_own_address_rules(pinned)),
    }
    yield _encode_new_table(table, flags)
    for name, (hook, _) in chains.items():
        yield Change(_NEW_CHAIN, table + encode_text(3, name) + hook, CREATE)
        yield Change(_DELETE_RULES, table + encode_text(2, name))

    wanted = {_name_twins(pinned), *(name_set(pinned, rule.pattern) for rule in pinned.allow)}
    present = _read_set_names(table)
    key_type, key_bytes = (7, 4) if pinned.overlay_net.version == 4 else (8, 16)  # ipv4_addr or ipv6_addr
    for name in present - wanted:
        yield Change(_DELETE_SET, table + encode_text(2, name))
    for number, name in enumerate(sorted(wanted - present)):
        if name == _name_twins(pinned):
            fields = _number(4, key_type << 6 | key_type) + _number(5, 2 * key_bytes)
            fields += _number(3, _TIMEOUT | _DYNAMIC) + attribute(11, _TWINS_TIMEOUT_MS.to_bytes(8, "big"))
        else:
            fields = _number(4, key_type) + _number(5, key_bytes)
        yield Change(_NEW_SET, table + encode_text(2, name) + fields + _number(10, number), CREATE)

    for name, (_, rules) in chains.items():
        for rule in rules:
            yield Change(_NEW_RULE, table + encode_text(2, name) + nested(4, rule), CREATE | APPEND)


def _name_twins(pinned: Pinned) -> str:
    """Return the name of a set of pairs `A . A`. nftables can't compare two fields, but it can look them up there."""
    return f"twins_ipv{pinned.overlay_net.version}"


def _encode_new_table(table: bytes, flags: int) -> Change:
    return Change(_NEW_TABLE, table + _number(2, flags), CREATE)


def _encode_hook(hook: int, priority: int) -> bytes:
    return nested(4, _number(1, hook), _number(2, priority)) + encode_text(7, "filter")


def _read_set_names(table: bytes) -> set[str]:
    with suppress(FileNotFoundError), closing(Netlink(connect(NETLINK_NETFILTER))) as netfilter:
        return set(netfilter.dump(_GET_SET, table, lambda body: attributes(body, 4)[2].rstrip(b"\0").decode()))
    return set()


def _label_backward_connections(pinned: Pinned) -> bytes:
    """Return the rule that labels a TCP connection if tracking first sees it in midstream, leaving a server's port.

    A client can have its connection forgotten, even with packets that are dropped. The server's next packet then looks
    like the start of a connection, and all that the client sends like replies. Ephemeral ports are exempt, so that
    outgoing connections from before the first rule keep working.
    """
    leaves = _match_meta(_META_OIFNAME, _encode_name(pinned.interface)) + _match_state(_NEW)
    is_tcp = _match_meta(_META_L4PROTO, bytes([socket.IPPROTO_TCP]))
    lacks_syn = _load(_TRANSPORT_HEADER, 13, 1) + _mask(_TCP_SYN) + _compare(_TCP_SYN, _NOT_EQUAL)
    from_server = _load(_TRANSPORT_HEADER, 0, 2) + _compare((_FIRST_EPHEMERAL_PORT - 1).to_bytes(2, "big"), _AT_MOST)
    return leaves + is_tcp + lacks_syn + from_server + _set_label()


def _set_label() -> bytes:
    label = _expression("immediate", _number(1, _REGISTER), nested(2, attribute(1, _MAYBE_INBOUND)))
    return label + _expression("ct", _number(2, _CT_LABELS), _number(4, _REGISTER))


def _list_incoming_rules(pinned: Pinned, cluster_port: int) -> list[bytes]:
    is_not_from_tunnel = _match_meta(_META_IIFNAME, _encode_name(pinned.interface), _NOT_EQUAL)
    accepted = (_match_reply(), *_list_errors(pinned), *_list_requests(pinned, cluster_port))
    return [
        is_not_from_tunnel + _decide(_ACCEPT),
        # A compromised agent can swap addresses with a peer, which could then send the replies to its own flows.
        _match_state(_NEW) + _set_label(),
        *(conditions + _decide(_ACCEPT) for conditions in accepted),
        _count_and_drop(),
    ]


def _list_errors(pinned: Pinned) -> Iterator[bytes]:
    """Yield the conditions under which an ICMP error is accepted. It could lower the path MTU to the far end of the
    flow that it quotes, so that end must be the sender, or in a subnet, where any router on the way may complain."""
    overlay = pinned.overlay_net
    twins = encode_text(1, _name_twins(pinned))
    second = 8 + overlay.max_prefixlen // 32  # the 32-bit register that follows an address in _REGISTER
    # ip saddr OVERLAY update @twins { ip saddr . ip saddr }
    add_twin = _load_source(overlay) + _compare_network(overlay) + _load_source(overlay) + _load_source(overlay, second)
    add_twin += _expression("dynset", twins, _number(3, 1), _number(4, _REGISTER))
    for direction in (_ORIGINAL, _REPLY):
        related = _match_state(_RELATED) + _load_tracked(_CT_DIRECTION) + _compare(direction)
        # ip saddr . ct DIRECTION ip saddr @twins
        pair = _load_source(overlay) + _load_tracked_source(overlay, direction, second)
        is_own = pair + _expression("lookup", twins, _number(2, _REGISTER))
        yield related + _match_family(overlay) + _match_icmp(overlay) + add_twin + is_own
        for subnet in pinned.accepted_subnets:
            far_end = _load_tracked_source(subnet, direction)
            is_behind = far_end + _compare_network(subnet)
            if subnet.version == overlay.version:
                is_behind += far_end + _compare_network(overlay, _NOT_EQUAL)
            yield related + _match_icmp(subnet) + is_behind


def _list_requests(pinned: Pinned, cluster_port: int) -> Iterator[bytes]:
    """Yield the conditions under which a node may start a flow. The comments say how nft shows them."""
    overlay = pinned.overlay_net
    local = _match_route(_FIB_DESTINATION, _FIB_TYPE, _RTN_LOCAL)  # fib daddr type local
    echo_request = bytes([8 if overlay.version == 4 else 128])
    yield local + _match_icmp(overlay) + _load(_TRANSPORT_HEADER, 0, 1) + _compare(echo_request)
    yield local + _match_ports(socket.IPPROTO_TCP, cluster_port, cluster_port)
    yield local + _match_ports(socket.IPPROTO_UDP, cluster_port, cluster_port)
    yield local + _match_ports(socket.IPPROTO_UDP, pinned.wireguard_port, pinned.wireguard_port)
    # Other nodes test their tunnel with an empty datagram, and reset it unless the kernel answers (tunnel_silence.py).
    is_empty = _load(_TRANSPORT_HEADER, 4, 2) + _compare(_UDP_HEADER_BYTES.to_bytes(2, "big"))  # udp length 8
    yield local + _match_ports(socket.IPPROTO_UDP, DISCARD_PORT, DISCARD_PORT) + is_empty

    for rule in pinned.allow:
        lookup = _expression("lookup", encode_text(1, name_set(pinned, rule.pattern)), _number(2, _REGISTER))
        named = _match_family(overlay) + _load_source(overlay) + lookup  # ip saddr @SET
        if not rule.ports:
            yield named
        for first, last in rule.ports:
            yield named + _match_ports(socket.IPPROTO_TCP, first, last)
            yield named + _match_ports(socket.IPPROTO_UDP, first, last)


def _drop_forged_sources(pinned: Pinned) -> bytes:
    """Return a reverse path filter for the peers' addresses. The route decides, because the overlay net may overlap a
    local network."""
    overlay, tunnel = pinned.overlay_net, _encode_name(pinned.interface)
    is_outside = _match_meta(_META_IIFNAME, tunnel, _NOT_EQUAL)
    is_in_overlay = _match_family(overlay) + _load_source(overlay) + _compare_network(overlay)
    is_from_peer = is_in_overlay + _match_route(_FIB_SOURCE, _FIB_OIFNAME, tunnel)
    is_local = _match_route(_FIB_DESTINATION, _FIB_TYPE, _RTN_LOCAL)
    return is_outside + is_from_peer + is_local + _count_and_drop()


def _list_outside_rules(pinned: Pinned) -> list[bytes]:
    """Return the rules that pick out the packets for the overlay address that didn't come through a tunnel."""
    rules = [_match_meta(_META_IIFNAME, _encode_name(name)) + _decide(_ACCEPT) for name in (pinned.interface, "lo")]
    for own in _list_own_addresses(pinned):
        is_for_own = _match_family(own) + _load_destination(own) + _compare(own.network_address.packed)
        rules.append(is_for_own + _decide(_GOTO, encode_text(2, _OWN_ADDRESS_CHAIN)))
    return rules


def _list_own_addresses(pinned: Pinned) -> list[Network]:
    """Return every address that the node can move to, and the one that it may still have from other settings."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        tunnels = {link.index for link in read_links(routing) if link.name == pinned.interface}
        present = {address.local for address in read_addresses(routing) if address.index in tunnels}
    possible = {own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)}
    return sorted(map(ip_network, present | possible), key=str)


def _list_own_address_rules(pinned: Pinned) -> list[bytes]:
    """Return the rules for those packets. They don't ask whether the node has the address at the moment, because a
    container's port stays published there when it hasn't."""
    tunnel = _encode_name(pinned.interface)
    # An address that the node doesn't use may belong to a peer, or to another interface of this host.
    is_not_own = (
        _match_route(_FIB_DESTINATION, _FIB_OIFNAME, tunnel),
        _match_route(_FIB_DESTINATION | _FIB_IIF, _FIB_TYPE, _RTN_LOCAL),
    )
    is_trusted = (
        _match_reply() + _match_route(_FIB_SOURCE, _FIB_OIFNAME, tunnel, _NOT_EQUAL),
        _match_meta(_META_IIFGROUP, struct.pack("=I", TRUSTED_GROUP)),
    )
    lookalikes = [name for _, name in socket.if_nameindex() if is_lookalike(name)]
    return [
        *(conditions + _decide(_ACCEPT) for conditions in (*is_not_own, *is_trusted)),
        *(_match_meta(_META_IIFNAME, _encode_name(name)) + _count_and_drop() for name in lookalikes),
        *(_match_meta(_META_IIFNAME, prefix.encode()) + _decide(_ACCEPT) for prefix in TRUSTED_PREFIXES),
        _count_and_drop(),
    ]


def _match_reply() -> bytes:
    is_reply = _match_state(_ESTABLISHED) + _load_tracked(_CT_DIRECTION) + _compare(_REPLY)
    return is_reply + _load_tracked(_CT_LABELS) + _mask(_MAYBE_INBOUND) + _compare(_MAYBE_INBOUND, _NOT_EQUAL)


def _match_route(key: int, result: int, value: bytes, comparison: int = _EQUAL) -> bytes:
    return _expression("fib", _number(1, _REGISTER), _number(2, result), _number(3, key)) + _compare(value, comparison)


def _match_ports(protocol: int, first: int, last: int) -> bytes:
    port = _match_meta(_META_L4PROTO, bytes([protocol])) + _load(_TRANSPORT_HEADER, 2, 2)
    if first == last:
        return port + _compare(first.to_bytes(2, "big"))
    return port + _compare(first.to_bytes(2, "big"), _AT_LEAST) + _compare(last.to_bytes(2, "big"), _AT_MOST)


def _match_family(net: Network) -> bytes:
    return _match_meta(_META_NFPROTO, bytes([socket.AF_INET if net.version == 4 else socket.AF_INET6]))


def _match_icmp(net: Network) -> bytes:
    return _match_meta(_META_L4PROTO, bytes([socket.IPPROTO_ICMP if net.version == 4 else socket.IPPROTO_ICMPV6]))


def _match_state(state: int) -> bytes:
    return _load_tracked(_CT_STATE) + _mask(struct.pack("=I", state)) + _compare(bytes(4), _NOT_EQUAL)


def _encode_name(interface: str) -> bytes:
    return os.fsencode(interface).ljust(16, b"\0")


def _match_meta(key: int, value: bytes, comparison: int = _EQUAL) -> bytes:
    return _expression("meta", _number(1, _REGISTER), _number(2, key)) + _compare(value, comparison)


def _load(header: int, offset: int, length: int, register: int = _REGISTER) -> bytes:
    return _expression("payload", _number(1, register), _number(2, header), _number(3, offset), _number(4, length))


def _load_source(net: Network, register: int = _REGISTER) -> bytes:
    return _load(_NETWORK_HEADER, 12, 4, register) if net.version == 4 else _load(_NETWORK_HEADER, 8, 16, register)


def _load_destination(net: Network) -> bytes:
    return _load(_NETWORK_HEADER, 16, 4) if net.version == 4 else _load(_NETWORK_HEADER, 24, 16)


def _load_tracked(key: int) -> bytes:
    return _expression("ct", _number(1, _REGISTER), _number(2, key))


def _load_tracked_source(net: Network, direction: bytes, register: int = _REGISTER) -> bytes:
    return _expression("ct", _number(1, register), _number(2, 19 if net.version == 4 else 21), attribute(3, direction))


def _mask(bits: bytes) -> bytes:
    operands = nested(4, attribute(1, bits)), nested(5, attribute(1, bytes(len(bits))))
    return _expression("bitwise", _number(1, _REGISTER), _number(2, _REGISTER), _number(3, len(bits)), *operands)


def _compare_network(net: Network, comparison: int = _EQUAL) -> bytes:
    return _mask(net.netmask.packed) + _compare(net.network_address.packed, comparison)


def _compare(value: bytes, comparison: int = _EQUAL) -> bytes:
    return _expression("cmp", _number(1, _REGISTER), _number(2, comparison), nested(3, attribute(1, value)))


def _count_and_drop() -> bytes:
    return _expression("counter") + _decide(_DROP)


def _decide(verdict: int, chain: bytes = b"") -> bytes:
    return _expression("immediate", _number(1, _VERDICT_REGISTER), nested(2, nested(2, _number(1, verdict), chain)))


def _expression(name: str, *fields: bytes) -> bytes:
    return nested(1, encode_text(1, name), nested(2, *fields))


def _number(kind: int, number: int) -> bytes:
    return attribute(kind, number.to_bytes(4, "big", signed=True))
