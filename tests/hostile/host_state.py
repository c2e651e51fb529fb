"""Read all settings that CAP_NET_ADMIN and an open hosts file allow to change.

The result separates the state of the mesh from the rest. The rest must be the same before and after each attack.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from privhelper.bounds import SUBNET_TABLE
from tests.lab import Node
from tests.lab.mesh import INTERFACE, managed_names
from wesher.launcher.firewall.access_names import name_table

LISTINGS: Final = {
    "links": "ip -j -d link",
    "addresses": "ip -j -d address",
    "routes": "ip -j -d route show table all",
    "routes6": "ip -6 -j -d route show table all",
    "rules": "ip -j -d rule",
    "rules6": "ip -6 -j -d rule",
    "neighbours": "ip -j neighbour show nud all",
    "proxies": "ip -j neighbour show proxy",
    "groups": "ip -j maddress",
    "qdiscs": "tc -j qdisc",
    "firewall": "nft -j list ruleset",
    "xfrm": "ip xfrm state; ip xfrm policy",
    "sysctls": "grep -rs . /proc/sys/net | grep -v /nf_conntrack_count: | sort",
    "files": (
        "{ find /etc /run /var/lib -xdev -type d -not -path /var/lib/wesher-priv -printf '%p %U:%G %m\\n'; "
        "find /etc /run /var/lib -xdev -not -type d -not -path /etc/hosts -not -path '*/wesher-priv/*' "
        "-printf '%p %y %U:%G %m %s %T@ %i\\n'; } | sort; find /etc/hosts -printf '%U:%G %m %i\\n'"
    ),
    "device": f"wg show {INTERFACE} dump",
}
"""The lists that are read, and their commands."""

SEPARATOR: Final = "--- 8< ---"
READ_SCRIPT: Final = f"\necho; echo '{SEPARATOR}'\n".join(
    f"{{ {command}; }} 2>/dev/null" for command in LISTINGS.values()
)
BANNER: Final = f"# ! managed automatically by wesher interface {INTERFACE}"


@dataclass(frozen=True)
class MeshState:
    """The state of the mesh in the kernel, in WireGuard and in the hosts file."""

    alias: str | None
    """None if there is no link."""
    key: str | None
    port: int
    addresses: frozenset[str]
    routes: frozenset[str]
    closed: frozenset[str]
    """Addresses that are unreachable without their tunnels."""
    peers: dict[str, tuple[str, str]]
    """Endpoint and allowed IPs by public key in base64."""
    lines: dict[str, str]
    """Address by name, for the enabled lines."""

    @property
    def is_down(self) -> bool:
        """Whether the tunnels are gone. Blocked addresses, their names and the administrator's bare link may remain."""
        return not (self.alias or self.key or self.addresses or self.routes or self.peers)


@dataclass(frozen=True)
class HostState:
    """The state of a host."""

    mesh_state: MeshState
    foreign: dict[str, list[Any]]


def read_host(node: Node) -> HostState:
    """Read everything."""
    shown = node.run("sh", "-c", READ_SCRIPT, check=False).stdout.split(f"\n{SEPARATOR}\n")
    found = {name: text.strip() for name, text in zip(LISTINGS, shown, strict=True)}
    hosts = node.hosts().decode().splitlines(keepends=True)
    foreign = {name: _rows(name, text) for name, text in found.items() if name != "device"}
    foreign["hosts"] = [line for line in hosts if not line.rstrip("\n").endswith(BANNER)]
    return HostState(_read_mesh_state(found, managed_names(node)), foreign)


def read_allowed_addresses(node: Node) -> list[str]:
    """Return the addresses in the sets of the access rules."""
    listed = json.loads(node.run("nft", "--json", "list", "ruleset").stdout)["nftables"]
    sets = [row["set"] for row in listed if "set" in row and row["set"]["table"] == name_table(INTERFACE)]
    sets = [found for found in sets if found["type"] in ("ipv4_addr", "ipv6_addr")]
    return sorted(address for access_set in sets for address in access_set.get("elem", ()))


def _is_weshers_rule(row: dict[str, Any]) -> bool:
    """Return whether this object of nftables is a table of wesher's, or is in one."""
    (fields,) = row.values()
    return str(fields.get("table", fields.get("name"))).startswith("wesher-")


def _rows(name: str, text: str) -> list[Any]:
    """Return the rows of a list that do not belong to the mesh."""
    if not text.startswith(("[", "{")):
        return [line for line in text.splitlines() if f"/{INTERFACE}/" not in line]
    rows = json.loads(text)
    if name == "firewall":
        return [row for row in rows["nftables"] if not _is_weshers_rule(row)]
    return [row for row in rows if not _belongs_to_mesh(row) and not _is_from_kernel(name, row)]


def _belongs_to_mesh(row: dict[str, Any]) -> bool:
    # The routing rules of a helper. `ip` only shows their mark for those that name a table.
    has_rule = "suppress_ifgroup" in row or (row.get("protocol") == "kernel" and not {"goto", "nop"}.isdisjoint(row))
    return has_rule or INTERFACE in (row.get("dev"), row.get("ifname")) or _is_closing_route(row)


def _is_closing_route(row: dict[str, Any]) -> bool:
    """Return whether a helper closes an address with this route."""
    return row.get("type") == "unreachable" and any("ssthresh" in metrics for metrics in row.get("metrics", ()))


def _is_from_kernel(name: str, row: dict[str, Any]) -> bool:
    """Return whether the kernel has computed this neighbour. Entries for multicast groups come and go by themselves."""
    return name == "neighbours" and row.get("state") == ["NOARP"]


def _list_mesh_rows(listing: str) -> list[dict[str, Any]]:
    return [row for row in _json(listing) if _belongs_to_mesh(row)]


def _list_mesh_addresses(listing: str) -> frozenset[str]:
    """Return the addresses of the mesh's link, each with its prefix length."""
    addresses = set()
    for link in _list_mesh_rows(listing):
        for address in link["addr_info"]:
            addresses.add(f"{address['local']}/{address['prefixlen']}")
    return frozenset(addresses)


def _split_dump(dump: str) -> list[list[str]]:
    """Return the fields of each line of WireGuard's dump. No dump counts as a device without keys, port and peers."""
    if not dump:
        return [["(none)", "(none)", "0", ""]]
    return [line.split("\t") for line in dump.splitlines()]


def _read_mesh_state(listings: dict[str, str], lines: dict[str, str]) -> MeshState:
    links = _list_mesh_rows(listings["links"])
    routes = _list_mesh_rows(listings["routes"]) + _list_mesh_rows(listings["routes6"])
    in_our_tables = [route for route in routes if route["table"] in ("main", str(SUBNET_TABLE))]
    added = frozenset(route["dst"] for route in in_our_tables if route["protocol"] != "kernel")
    closed = frozenset(route["dst"] for route in routes if _is_closing_route(route))

    device, *peers = _split_dump(listings["device"])
    alias = links[0].get("ifalias", "") if links else None
    key = None if device[1] == "(none)" else device[1]
    return MeshState(
        alias=alias,
        key=key,
        port=int(device[2]),
        addresses=_list_mesh_addresses(listings["addresses"]),
        routes=added,
        closed=closed,
        peers={peer[0]: (peer[2], peer[3]) for peer in peers},
        lines=lines,
    )


def _json(text: str) -> list[dict[str, Any]]:
    return list(json.loads(text)) if text else []
