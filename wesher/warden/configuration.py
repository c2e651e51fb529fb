"""The warden's configuration, which the launcher passes as JSON in an in-memory file."""

import json
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final, Self

from privhelper.bounds import Address, Network
from privhelper.sandbox import Sandbox
from wesher.warden.log import Log
from wesher.warden.options import Pinned, parse_pinned

CONFIGURATION_FD: Final = 3  # the JSON text; 0 and 1 are /dev/null, and 2 is the log


@dataclass(frozen=True, slots=True)
class Configuration:
    """Everything that the warden knows at startup. The launcher settles it before the warden reads from any agent."""

    pinned: Pinned
    link: int  # the ifindex of the WireGuard link, which is up and has its key
    keeps_link: bool  # the administrator created the link, so it isn't deleted at exit
    public_key: bytes
    helper_pid: int
    helper_port: int  # of its rtnetlink socket, which notifications about our own routes carry
    hosts_identity: tuple[int, int] | None  # the device and inode of the helper's hosts file, if that is managed
    resolvers: tuple[Address, ...]
    host_name: str
    link_address: Address | None  # the overlay address that the previous helper has left on the link
    blocked: tuple[Address, ...]  # the addresses that have a blocking route
    inherited: dict[bytes, Address | None]  # the peers that the previous helper has left, with their overlay addresses
    inherited_ips: dict[bytes, tuple[Network, ...]]  # and with their allowed IPs
    descriptors: dict[str, int]
    """The inherited file descriptors by name:

    helper                 the socket for its commands, and
    helper's errors        the pipe that is its standard error
    wireguard-go lifeline  a socket that the helper closes when wireguard-go exits, if that is in use
    routing, changes       rtnetlink sockets, for questions and for notifications
    agent or listener      the connection to the agent that the launcher started, or the socket that agents connect to
    hosts watch            inotify for the hosts file, and
    removals               the count of the times that its names were removed, if they could be opened
    resolv.conf            that file, and
    resolv.conf watch      inotify for it, if there are accepted subnets and they could be opened
    revoked                the file of revoked keys, in a mesh with an owner
    rules, receipt         root's file of new access rules, and our answer to it, with an owner under systemd
    blocked, names         the records of the blocked addresses and of their names, if they could be opened
    """
    revoked: frozenset[bytes]  # the public keys in the file of revoked keys
    greeting: bytes = field(repr=False)  # only passed on to the agent; with an owner, it has the private gossip key
    agent_uid: int
    linger: float  # how long the tunnels stay up without an agent, in seconds
    has_successor: bool  # the service manager starts another helper after this one
    children: int  # the number of child processes, not counting the helper and the log process
    access_sets: dict[str, str]  # the name of the nftables set for each pattern of --allow
    log: Log
    sandbox: Sandbox
    remark: str | None  # a warning about layers that the sandbox lacks
    dhcp_links: tuple[str, ...] = ()  # the names of the links whose leases may look like permanent addresses

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Decode what the launcher has written, and give each field its real type."""
        values = json.loads(text)
        values["pinned"] = Pinned(**parse_pinned(values["pinned"]))
        values["revoked"] = frozenset(map(bytes.fromhex, values["revoked"]))
        for name in ("public_key", "greeting"):
            values[name] = bytes.fromhex(values[name])

        for name in ("resolvers", "blocked"):
            values[name] = tuple(map(ip_address, values[name]))
        values["hosts_identity"] = values["hosts_identity"] and tuple(values["hosts_identity"])
        values["dhcp_links"] = tuple(values["dhcp_links"])
        values["link_address"] = _parse_optional_address(values["link_address"])

        # These two come as lists of pairs.
        values["inherited"] = {bytes.fromhex(key): _parse_optional_address(ip) for key, ip in values["inherited"]}
        values["inherited_ips"] = {
            bytes.fromhex(key): tuple(map(ip_network, networks)) for key, networks in values["inherited_ips"]
        }

        values["log"] = Log(**values["log"])
        values["sandbox"] = Sandbox(*values["sandbox"])
        return cls(**values)


def _parse_optional_address(text: str | None) -> Address | None:
    return ip_address(text) if text else None
