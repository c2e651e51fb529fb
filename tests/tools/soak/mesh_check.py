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

from privhelper.addressing import MAX_ATTEMPT, derive
from tests.lab.mesh import INTERFACE, managed_names, overlay_addresses, overlay_routes, status
from tests.tools.soak.machine import SoakMachine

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
    shown = machine.node.run("sh", "-euc", READ_SCRIPT, check=False)
    dump, _, rest = shown.stdout.partition("\n\n")
    own, *others = [line.split("\t") for line in dump.splitlines()] or [[NONE] * 4]
    links, routes, blocked = [json.loads(line) for line in _documents(rest)]
    lines = machine.node.hosts().splitlines(keepends=True)
    managed = [line for line in lines if line.rstrip().endswith(BANNER.encode())]
    on = [line for line in managed if not line.startswith(b"#")]
    return State(
        key=own[1],
        port=own[2],
        addresses=frozenset(f"{a['local']}/{a['prefixlen']}" for link in links for a in link.get("addr_info", ())),
        peers={fields[0]: (fields[2], fields[3]) for fields in others},
        routes=frozenset(route["dst"] for route in routes),
        blocked=frozenset(route["dst"] for route in blocked),
        lines=tuple(sorted(line.decode().rstrip().removesuffix(BANNER).rstrip() for line in on)),
        operators_own=b"".join(line for line in lines if line not in managed),
    )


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
        own = found[machine.name].addresses
        derived = {str(derive(machine.net, machine.name.encode(), k)) for k in range(MAX_ATTEMPT + 1)}
        if len(own) != 1 or not {address.partition("/")[0] for address in own} <= derived:
            yield f"{machine.name} has {sorted(own)}, which is not one of its sixteen"
        for address in own:
            if (other := holders.setdefault(address, machine.name)) != machine.name:
                yield f"{address} is {other}'s and {machine.name}'s"


def _compare(machine: SoakMachine, machines: Sequence[SoakMachine], found: dict[str, State]) -> Iterator[str]:
    has = found[machine.name]
    others = {other.name: other for other in machines if other is not machine}
    truth = {name: (found[name], found[name].addresses) for name in others}
    own = {name: next(iter(addresses)).partition("/")[0] for name, (_, addresses) in truth.items()}
    peers = {
        found[name].key: (f"{other.node.address}:{found[name].port}", f"{own[name]}/32")
        for name, other in others.items()
    }
    names = {found[name].key: name for name in others}
    for key in peers.keys() | has.peers.keys():
        want, there = peers.get(key), has.peers.get(key)
        if want and there and others[names[key]].router:
            want = (there[0], want[1])
        if want != there:
            yield f"peer {names.get(key, key)}: {there}, should be {want}"
    if has.routes != frozenset(own.values()):
        yield f"routes: {sorted(has.routes ^ frozenset(own.values()))} too many or missing"
    in_use = {address.partition("/")[0] for state in found.values() for address in state.addresses}
    if unblocked := in_use - has.blocked:
        yield f"not blocked: {sorted(unblocked)}"
    former_names = {name for one in machines for name in one.former_names}
    entries = (line.split("\t") for line in has.lines)
    held = {name: address for address, name in entries if name in former_names and address in has.blocked - in_use}
    lines = tuple(sorted(f"{address}\t{name}" for name, address in (own | held).items()))
    if has.lines != lines:
        yield f"hosts lines: has {set(has.lines) - set(lines)}, lacks {set(lines) - set(has.lines)}, or one twice"
    if has.operators_own != machine.operators_own:
        yield f"the operator's part of the hosts file has changed: {has.operators_own!r}"


def find_lost_names(machine: SoakMachine, before: Mapping[str, str], releasable: Collection[str]) -> dict[str, str]:
    """Return those of the names `before` that a running machine has lost, with their addresses. A name may go if its
    address is `releasable`, or if another node has taken that."""
    names = managed_names(machine.node)
    taken = {*names.values(), *overlay_routes(machine.node), *overlay_addresses(machine.node), *releasable}
    return {name: address for name, address in before.items() if name not in names and address not in taken}


def list_failed_names(machine: SoakMachine) -> set[str]:
    return {peer["name"] for peer in status(machine.node).get("peers", ()) if peer["state"] == "failed"}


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
