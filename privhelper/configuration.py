"""The helper's configuration. The launcher passes it as JSON, in a file in memory."""

import json
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final, Self

from privhelper.addressing import Address
from privhelper.policy import AcceptedNetwork, Pinned
from privhelper.sandbox import Sandbox

CONFIGURATION_FD: Final = 3  # the JSON text; 0 and 1 are /dev/null, 2 is the log


@dataclass(frozen=True, slots=True)
class Configuration:
    """The launcher has found out everything in it before the helper reads from the agent."""

    pinned: Pinned
    link: int  # the ifindex of the WireGuard link, which is up and has its key
    keeps_link: bool  # the administrator made the link, so it stays at the end
    public_key: bytes
    family: int  # WireGuard's number in generic netlink; 0 if wireguard-go is used
    resolvers: tuple[Address, ...]
    host_name: str
    is_alone: bool  # no other instance of wesher has a link on this host
    descriptors: dict[str, int]
    """`routing` and `changes`: netlink, for requests and for notifications. `wireguard`: generic netlink, or the
    connection to wireguard-go. `agent`: the connection to the agent that the launcher started; without it `listener`,
    to which agents connect. `hosts`: the hosts file, if it is managed. `revoked`: with an owner, the file of revoked
    keys. `blocked`: the record of blocked addresses, if it could be opened."""
    revoked: frozenset[bytes]  # the public keys in that file
    agent_uid: int
    linger: float  # seconds for which all tunnels stay active without an agent
    has_next: bool  # the service manager starts the next helper when this one ends
    children: int  # the number of child processes, without the log process
    log_level: str
    log_format: str
    sandbox: Sandbox
    remark: str | None  # what the sandbox lacks, for the log

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        values = json.loads(text)
        pinned = values["pinned"]
        pinned["overlay_net"] = ip_network(pinned["overlay_net"])
        pinned["address"] = None if pinned["address"] is None else ip_address(pinned["address"])
        pinned["owners"], pinned["unsigned"] = tuple(map(bytes.fromhex, pinned["owners"])), tuple(pinned["unsigned"])
        accepted = [AcceptedNetwork(ip_network(network), names) for network, names in pinned["accept_routes"]]
        pinned["accept_routes"], pinned["peers"] = tuple(accepted), tuple(pinned["peers"])
        values["pinned"] = Pinned(**pinned)
        values["revoked"] = frozenset(map(bytes.fromhex, values["revoked"]))
        values["public_key"] = bytes.fromhex(values["public_key"])
        values["resolvers"] = tuple(map(ip_address, values["resolvers"]))
        values["sandbox"] = Sandbox(**values["sandbox"])
        return cls(**values)
