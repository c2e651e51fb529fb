"""Compare the state of each machine with the real state of all others.

The real state is a machine's own device (key and overlay address) and its network address. Nothing comes from gossip.
For each other machine, there must be exactly one WireGuard peer, one route and one hosts line. The operator's part of
the hosts file must not have changed by a single byte. The endpoint of a peer behind NAT isn't compared, because it may
be a router, a neighbour or a relay; the final pings show that it works.

Any further hosts line must be a held name: one that a machine had earlier, for a blocked address that nobody has now.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tests.lab.mesh import INTERFACE, managed_names, overlay_addresses, overlay_routes, status
from tests.tools.soak.machine import SoakMachine
from wesher.warden.addressing import MAX_ATTEMPT, derive

BANNER = f"# ! managed automatically by wesher interface {INTERFACE}"
READ_SCRIPT = (
    f"wg show {INTERFACE} dump; echo; ip -json address show dev {INTERFACE}; ip -json route show dev {INTERFACE}; "
    "ip -json route show type unreachable"
)
PING_EACH = "for name; do ping -n -c1 -W2 $name >/dev/null || ping -n -c1 -W5 $name >/dev/null || echo $name; done"
NONE = "(none)"


@dataclass(frozen=True, slots=True)
class State:
    """The state of a machine. `peers` has endpoint and allowed IPs by public key, `lines` the hosts lines without the
    banner."""

    key: str
    port: str
    addresses: frozenset[str]
    peers: dict[str, tuple[str, str]]
    routes: frozenset[str]
    blocked: frozenset[str]
    lines: tuple[str, ...]
    operators_own: bytes


def read_state(machine: SoakMachine) -> State:
    """Read device, link, routes and hosts file. Raise AssertionError or ValueError if one is missing."""
    output = machine.node.run("sh", "-euc", READ_SCRIPT, check=False).stdout
    dump, _, ip_output = output.partition("\n\n")
    device, peers = _parse_dump(dump)
    links, routes, blocked = map(json.loads, _documents(ip_output))
    lines, operators_own = _split_hosts(machine.node.hosts())
    return State(
        key=device[1],
        port=device[2],
        addresses=frozenset(_list_link_addresses(links)),
        peers=peers,
        routes=frozenset(route["dst"] for route in routes),
        blocked=frozenset(route["dst"] for route in blocked),
        lines=lines,
        operators_own=operators_own,
    )


def _parse_dump(dump: str) -> tuple[list[str], dict[str, tuple[str, str]]]:
    """Return the device's fields from the output of `wg show dump`, and each peer's endpoint and allowed IPs by key."""
    rows = [line.split("\t") for line in dump.splitlines()]
    if not rows:
        return [NONE] * 4, {}
    return rows[0], {fields[0]: (fields[2], fields[3]) for fields in rows[1:]}


def _split_hosts(content: bytes) -> tuple[tuple[str, ...], bytes]:
    """Return wesher's active lines for bare names, sorted and without the banner, and the operator's part."""
    entries = []
    operators_own = b""
    for line in content.splitlines(keepends=True):
        if not line.rstrip().endswith(BANNER.encode()):
            operators_own += line
        elif not line.startswith(b"#") and b".mesh\t" not in line:
            entries.append(line.decode().rstrip().removesuffix(BANNER).rstrip())
    return tuple(sorted(entries)), operators_own


def _list_link_addresses(links: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for link in links:
        for address in link.get("addr_info", ()):
            yield f"{address['local']}/{address['prefixlen']}"


def _documents(text: str) -> list[str]:
    """Return the three answers of `ip -json`, which have one line each."""
    documents = [line for line in text.splitlines() if line.strip()]
    if len(documents) != 3:
        raise ValueError(f"no link, or no answer: {text!r}")
    return documents


def find_problems(machines: Sequence[SoakMachine]) -> list[str]:
    """Return all differences to a correct mesh."""
    problems: list[str] = []
    found: dict[str, State] = {}
    for machine in machines:
        try:
            found[machine.name] = read_state(machine)
        except (AssertionError, ValueError) as error:
            problems.append(f"{machine.name}: {error}")
    if not problems:
        problems += _addresses(machines, found)
    if not problems:
        for machine in machines:
            problems += (f"{machine.name}: {text}" for text in _compare(machine, machines, found))
    return problems


def _addresses(machines: Sequence[SoakMachine], found: dict[str, State]) -> Iterator[str]:
    """Check that each machine has exactly one overlay address, derived from its name, and that no two have the same."""
    holders: dict[str, str] = {}
    for machine in machines:
        addresses = found[machine.name].addresses
        derived = {str(derive(machine.net, machine.name.encode(), k)) for k in range(MAX_ATTEMPT + 1)}
        if len(addresses) != 1 or not {address.partition("/")[0] for address in addresses} <= derived:
            yield f"{machine.name} has {sorted(addresses)}, which is not one of its sixteen"
        for address in addresses:
            if (other := holders.setdefault(address, machine.name)) != machine.name:
                yield f"{address} is {other}'s and {machine.name}'s"


def _compare(machine: SoakMachine, machines: Sequence[SoakMachine], states: dict[str, State]) -> Iterator[str]:
    """Yield what is wrong with a machine's peers, routes and hosts file. Each machine must have a single address."""
    state = states[machine.name]
    other_machines = [other for other in machines if other is not machine]
    yield from _compare_peers(state, other_machines, states)

    addresses = {other.name: _get_overlay_address(states[other.name]) for other in other_machines}
    routes = frozenset(addresses.values())
    if state.routes != routes:
        yield f"routes: {sorted(state.routes ^ routes)} too many or missing"

    in_use = set(map(_get_overlay_address, states.values()))
    if unblocked := in_use - state.blocked:
        yield f"not blocked: {sorted(unblocked)}"

    held = _find_held_names(state, machines, in_use)
    lines = tuple(sorted(f"{address}\t{name}" for name, address in (addresses | held).items()))
    if state.lines != lines:
        yield f"hosts lines: has {set(state.lines) - set(lines)}, lacks {set(lines) - set(state.lines)}, or one twice"
    if state.operators_own != machine.operators_own:
        yield f"the operator's part of the hosts file has changed: {state.operators_own!r}"


def _compare_peers(state: State, other_machines: Sequence[SoakMachine], states: dict[str, State]) -> Iterator[str]:
    """Yield each WireGuard peer that is missing from `state`, is surplus, or has the wrong endpoint or allowed IPs."""
    names = {}
    expected = {}
    for other in other_machines:
        other_state = states[other.name]
        key = other_state.key
        endpoint = f"{other.node.address}:{other_state.port}"
        if other.router and key in state.peers:  # behind NAT, any endpoint may be right
            endpoint = state.peers[key][0]
        names[key] = other.name
        expected[key] = (endpoint, f"{_get_overlay_address(other_state)}/32")

    for key in expected.keys() | state.peers.keys():
        if state.peers.get(key) != expected.get(key):
            yield f"peer {names.get(key, key)}: {state.peers.get(key)}, should be {expected.get(key)}"


def _find_held_names(state: State, machines: Sequence[SoakMachine], in_use: set[str]) -> dict[str, str]:
    """Return the former names in a machine's hosts file whose addresses are blocked and unused, with the addresses."""
    former_names: set[str] = set()
    for machine in machines:
        former_names.update(machine.former_names)

    held = {}
    for line in state.lines:
        address, name = line.split("\t")
        if name in former_names and address in state.blocked - in_use:
            held[name] = address
    return held


def _get_overlay_address(state: State) -> str:
    (address,) = state.addresses
    return address.partition("/")[0]


def find_lost_names(machine: SoakMachine, before: Mapping[str, str], releasable: Collection[str]) -> dict[str, str]:
    """Return those of the names `before` that a running machine has lost, with their addresses. A name may go if its
    address is `releasable`, or if another node has taken that."""
    names = managed_names(machine.node)
    taken = {*names.values(), *overlay_routes(machine.node), *overlay_addresses(machine.node), *releasable}
    return {name: address for name, address in before.items() if name not in names and address not in taken}


def list_missing_names(machine: SoakMachine) -> set[str]:
    """Return the names of the failed and the stopped nodes, both of which a machine expects back."""
    return {peer["name"] for peer in status(machine.node).get("peers", ()) if peer["state"] in ("failed", "left")}


def find_status_problem(machine: SoakMachine, size: int) -> str:
    """Return the problem that `wesher status` reports, or "" if there is none and all `size` members are alive."""
    check = machine.node.wesher("status", "--check", check=False)
    if check.returncode != 0 or check.stdout:
        return f"status --check: {check.returncode}: {check.stdout}{check.stderr}"
    cluster = json.loads(machine.node.wesher("status", "--json").stdout)["mesh"]
    return "" if cluster["size"] == cluster["alive"] == size else f"status: {cluster}"


def find_unanswered_pings(machine: SoakMachine, machines: Sequence[SoakMachine]) -> list[str]:
    """Return the machines that do not answer a ping to their names through the overlay."""
    names = [other.name for other in machines if other is not machine]
    shown = machine.node.run("sh", "-c", PING_EACH, "sh", *names, timeout=30 + 8 * len(names))
    return [f"{machine.name}: ping {name}: no answer" for name in shown.stdout.split()]
