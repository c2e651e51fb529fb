"""Start real meshes in the lab, and read their state with `wg`, `ip`, `getent` and `ping`."""

from __future__ import annotations

import base64
import hashlib
import json
import re
import socket
from collections.abc import Callable, Iterable, Sequence, Set
from functools import partial
from typing import Any, TypeVar

from tests.lab import Daemon, Node, bound, until
from wesher.admin.control import daemon as control
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.client import Answer, get, post
from wesher.common.output.messages import UserError
from wesher.common.parsing.bounded_json import to_json

USERS = "61001:61002"
AGENT_UID, HELPER_UID = 61001, 61002
CLUSTER_KEY = hashlib.sha256(b"a mesh for tests").digest()  # a search of memory finds nothing else with this value
CLUSTER_KEY_TEXT = base64.b64encode(CLUSTER_KEY).decode()
KEY_FILE = "/run/cluster.key"
INTERFACE = "wgoverlay"

T = TypeVar("T")
Command = TypeVar("Command", bound=Answer)


def start(node: Node, *arguments: str) -> Daemon:
    """Start wesher, with the mesh's cluster key in a file."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
    return node.start("--user", USERS, "--cluster-key-file", KEY_FILE, *arguments)


def start_mesh(nodes: Sequence[Node], *arguments: str) -> list[Daemon]:
    """Start all nodes, which join the first of them. Return when each node pings each other node by name."""
    return join_up(start, nodes, *arguments)


def join_up(begin: Callable[..., T], nodes: Sequence[Node], *arguments: str) -> list[T]:
    """Do the same as `start_mesh`, but start each node with `begin`."""
    first, *others = nodes
    running = [begin(first, *arguments)]
    running += [begin(node, "--join", first.address, *arguments) for node in others]
    await_mesh(nodes)
    return running


def await_mesh(nodes: Sequence[Node]) -> None:
    """Wait until every node has every other node as a peer, and pings it by name through the overlay."""

    def has_names(node: Node, names: Set[str]) -> bool:
        return tunnelled_names(node) == names

    for node in nodes:
        until(partial(status, node), 10, f"{node.name} is up")
        others = {other.name for other in nodes if other is not node}
        until(partial(has_names, node, others), 10, f"{node.name} has {len(others)} names")
    for node in nodes:
        for other in nodes:
            if other is not node:
                until(partial(pings_by_name, node, other), 5, f"{node.name} pings {other.name}")


def await_direct_paths(nodes: Sequence[Node]) -> None:
    """Wait until none of these nodes needs a relay to reach another, so that cutting a link affects only its ends."""
    names = {node.name for node in nodes}

    def has_direct_paths(node: Node) -> bool:
        paths = {peer["name"]: peer["path"] for peer in status(node)["peers"] if peer["name"] in names}
        return paths == dict.fromkeys(names - {node.name}, "direct")

    for node in nodes:
        until(partial(has_direct_paths, node), 10, f"the tunnels of {node.name} are direct")


def pings_by_name(node: Node, other: Node) -> bool:
    """Return whether the name of `other` resolves to its overlay address on `node`, and this address answers."""
    return node.resolve(other.name) == managed_names(node)[other.name] and node.ping(other.name)


def select_first_lines(lines: Iterable[str]) -> list[str]:
    """Return the enabled ones among wesher's hosts lines, without the second lines in `.mesh`. If all are in that
    domain, it is the hosts suffix, and they stay."""
    enabled = [line for line in lines if not line.startswith("#")]
    return [line for line in enabled if not line.split()[1].endswith(".mesh")] or enabled


def managed_names(node: Node, interface: str = INTERFACE) -> dict[str, str]:
    """Return the overlay address of each other node's name in the hosts lines that wesher manages for `interface`."""
    banner = f"# ! managed automatically by wesher interface {interface}"
    lines = select_first_lines(line for line in node.hosts().decode().splitlines() if line.endswith(banner))
    names = {line.split()[1]: line.split()[0] for line in lines}

    has_own_names = any(name.startswith(f"{node.name}.") or name.endswith(".mesh") for name in names)
    own_addresses = overlay_addresses(node, interface) if has_own_names else ()
    return {name: address for name, address in names.items() if address not in own_addresses}


def move(node: Node, to: str) -> None:
    """Replace the address of the node's network interface by another one."""
    node.run("ip", "address", "del", f"{node.address}/24", "dev", "eth0")
    node.run("ip", "address", "add", f"{to}/24", "dev", "eth0")
    node.address = to


def rename(node: Node, name: str) -> None:
    """Give the machine another host name. The tests know it by this name from then on."""
    node.run("sh", "-c", f"echo {name} > /proc/sys/kernel/hostname")
    node.name = name


def public_key(node: Node, interface: str = INTERFACE) -> str:
    """Return the node's own WireGuard public key, as the device has it. Without a key, return "(none)"."""
    return node.run("wg", "show", interface, "public-key").stdout.strip()


def peer_keys(node: Node, interface: str = INTERFACE) -> set[str]:
    """Return the public keys of the node's WireGuard peers, as the device has them."""
    return set(node.run("wg", "show", interface, "peers").stdout.split())


def latest_handshake(node: Node, key: str) -> int:
    """Return the time of the last handshake with the peer that has this public key."""
    lines = node.run("wg", "show", INTERFACE, "latest-handshakes").stdout.splitlines()
    return int(dict(line.split() for line in lines)[key])


def overlay_routes(node: Node, interface: str = INTERFACE) -> set[str]:
    """Return the destinations of the routes through the overlay link."""
    shown = node.run("ip", "-json", "route", "show", "dev", interface, check=False).stdout
    return {route["dst"] for route in json.loads(shown or "[]")}


def overlay_addresses(node: Node, interface: str = INTERFACE) -> set[str]:
    """Return the addresses of the overlay link."""
    (link,) = json.loads(node.run("ip", "-json", "address", "show", "dev", interface).stdout)
    return {address["local"] for address in link["addr_info"]}


def ask(node: Node, kind: type[Answer], interface: str = INTERFACE) -> dict[str, Any]:
    """Return the answer that a command prints with `--json`. This costs less than the command, because it starts no
    interpreter, and many tests ask again and again.

    Raise AssertionError if the daemon does not answer.
    """
    path = control.Daemon(f"{node.inside.root}/run/wesher", interface).socket_path
    try:
        answer = to_json(get(path, kind, bound(10)))
    except UserError as error:
        raise AssertionError(f"{node.name}: {error}") from None
    assert isinstance(answer, dict)
    return answer


def send(node: Node, kind: type[Command], **arguments: Any) -> Command:
    """Send a command to the daemon, and return its answer. Raise CommandError if the daemon refuses it."""
    return post(control.Daemon(f"{node.inside.root}/run/wesher", INTERFACE).socket_path, kind, arguments)


def status(node: Node, interface: str = INTERFACE) -> dict[str, Any]:
    """Return the answer of `wesher status --json`."""
    return ask(node, NodeStatus, interface)


def read_metrics(node: Node) -> str:
    """Return the node's metrics page."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(bound(10))
        connection.connect(control.Daemon(f"{node.inside.root}/run/wesher", INTERFACE).socket_path)
        connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        with connection.makefile(newline="") as response:
            return response.read().partition("\r\n\r\n")[2]


def read_counter(node: Node, name: str) -> int:
    """Return a counter of the node's metrics, summed over its labels."""
    page = read_metrics(node)
    found = re.findall(rf"^{name}(?:{{.*}})? (\d+)$", page, re.MULTILINE)
    assert found, page
    return sum(map(int, found))


def count_relayed(node: Node) -> int:
    """Return the number of packets that the node has forwarded."""
    return read_counter(node, "wesher_relayed_packets_total")


def count_arrived(node: Node, packet_bytes: int) -> int:
    """Return how many packets of this size have come out of the node's tunnels. `rx_packets` counts a batch once."""
    return int(node.read(f"/sys/class/net/{INTERFACE}/statistics/rx_bytes")) // packet_bytes


def complaints(text: str) -> list[str]:
    """Return the lines of a log, except those about members that come or go, and about how they reach this node."""
    return [line for line in text.splitlines() if not re.search(" INFO agent: (node |tunnel to)", line)]


def states(node: Node) -> dict[str, str]:
    """Return the gossip state of each other member by name, as `wesher status` shows it."""
    return {peer["name"]: peer["state"] for peer in status(node)["peers"]}


def closed_addresses(node: Node) -> int:
    """Return the number of wesher's routes that lead nowhere."""
    return node.run("ip", "route", "show", "table", "all", "type", "unreachable").stdout.count("ssthresh")


def tunnelled_names(node: Node) -> set[str]:
    """Return the names in the hosts file whose addresses are routed into the overlay link."""
    shown = node.run("ip", "-json", "route", "show", "table", "all", "dev", INTERFACE, check=False).stdout
    routed = {route["dst"] for route in json.loads(shown or "[]")}  # unlike `overlay_routes`, in both families
    return {name for name, address in managed_names(node).items() if address in routed}


def held_names(node: Node, interface: str = INTERFACE) -> set[str]:
    """Return the names in the hosts file whose addresses lead nowhere."""
    names = managed_names(node, interface).items()
    return {name for name, address in names if node.run("ip", "route", "get", address, check=False).returncode}


def has_nothing_left(node: Node, interface: str = INTERFACE, *, but_held: Set[str] = frozenset()) -> bool:
    """Return whether the node has no overlay link, no route through one, and no hosts lines except for `but_held`."""
    has_names = managed_names(node, interface).keys() == but_held and but_held <= held_names(node, interface)
    return interface not in node.links() and not overlay_routes(node, interface) and has_names


def has_only_a_bare_link(node: Node, interface: str = INTERFACE, *, but_held: Set[str] = frozenset()) -> bool:
    """Return whether only the link of the administrator's wireguard-go is left, without key, addresses, routes, peers,
    and any names except for `but_held`."""
    left = (overlay_addresses, overlay_routes, peer_keys)
    has_names = managed_names(node, interface).keys() == but_held and but_held <= held_names(node, interface)
    return public_key(node, interface) == "(none)" and not any(look(node, interface) for look in left) and has_names


def announced(node: Node) -> str:
    """Return the address that the node announces, or "hidden"."""
    node_status = status(node)["node"]
    return "hidden" if node_status["hidden"] else node_status["gossip_addr"].removesuffix(":7946")
