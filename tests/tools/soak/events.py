"""The events that can happen to a machine: a table with their kind, their action, and their conditions.

First a kind is drawn from all possible kinds, then an event of that kind. So a kind with few events is not rare.

Some events take a machine away. They pass the action, and a change before the return, to `Soak.take_away`. The time
until the return is also random: no time, a moment, or so long that the others consider the machine failed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from tests.lab.mesh import overlay_addresses
from tests.tools.soak.machine import SPLIT, SoakMachine
from wesher.warden.addressing import derive, is_edge

if TYPE_CHECKING:
    from ipaddress import IPv4Address, IPv6Address

    from tests.tools.soak.soak import Soak


@dataclass(frozen=True, slots=True)
class Event:
    """An event. `candidates` returns the machines to which it can happen now.

    `happen` begins the event, and returns a description. `needs` is something that not every run has, such as an owner
    (see `Soak.lacks`), or "".
    """

    kind: str
    name: str
    candidates: Callable[[Soak], list[SoakMachine]]
    happen: Callable[[Soak, SoakMachine], str]
    needs: str = ""


# --- machines


def _stoppable(soak: Soak) -> list[SoakMachine]:
    """Return the running machines that may be taken away. The number of missing machines is limited, so that a mesh
    remains."""
    return [m for m in soak.machines if m.is_up and not m.witness and (m in soak.cut_off or soak.may_lose_one)]


def _stoppable_split(soak: Soak) -> list[SoakMachine]:
    return [m for m in _stoppable(soak) if m.layout == SPLIT]


def _in_reach(soak: Soak) -> list[SoakMachine]:
    """Return the running machines that are not cut off. Shortly after a key rotation there are none, because a node
    holds only a limited number of keys."""
    return [m for m in soak.machines if m.is_up and m not in soak.cut_off] if soak.may_rotate else []


def _movable(soak: Soak) -> list[SoakMachine]:
    """Return the running machines to which no `--join` points. An operator who moves another machine would change
    `--join` too."""
    return [m for m in soak.machines if m.is_up and not m.witness and not m.router]


def _stoppable_without_nat(soak: Soak) -> list[SoakMachine]:
    return [m for m in _stoppable(soak) if not m.router]


def _stoppable_in_reach(soak: Soak) -> list[SoakMachine]:
    return [m for m in _stoppable(soak) if m not in soak.cut_off]


def _behind_nat(soak: Soak) -> list[SoakMachine]:
    return [m for m in soak.machines if m.router]


def _cuttable(soak: Soak) -> list[SoakMachine]:
    return [m for m in soak.machines if m not in soak.cut_off and m.is_up] if soak.may_lose_one else []


def _cut_off(soak: Soak) -> list[SoakMachine]:
    return sorted(soak.cut_off, key=lambda m: m.name)


# --- actions


def _restart(soak: Soak, machine: SoakMachine) -> str:
    return soak.take_away(machine, machine.leave, "leaves")


def _restart_agent(soak: Soak, machine: SoakMachine) -> str:
    return soak.take_away(machine, machine.detach, "its agent is stopped")


def _crash(soak: Soak, machine: SoakMachine) -> str:
    return soak.take_away(machine, machine.crash, "crashes")


def _kill(program: str) -> Callable[[Soak, SoakMachine], str]:
    def happen(soak: Soak, machine: SoakMachine) -> str:
        return soak.take_away(machine, partial(machine.kill, program), f"its {program} is killed")

    return happen


def _cut(soak: Soak, machine: SoakMachine) -> str:
    others = [m for m in _cuttable(soak) if m is not machine]
    group = [
        machine,
        *soak.rng.sample(others, min(len(others), soak.rng.randint(0, 2), soak.max_away - soak.lost - 1)),
    ]
    return soak.cut(group)


def _heal(soak: Soak, machine: SoakMachine) -> str:
    return soak.heal(machine) if soak.rng.random() < 0.7 else soak.heal_all()


def _collide(soak: Soak, machine: SoakMachine) -> str:
    rival = soak.rng.choice([m for m in soak.machines if m.is_up and m is not machine])
    (address,) = overlay_addresses(rival.node)
    name = find_name(soak, address)
    soak.releasable.add(address)
    return soak.take_away(machine, machine.leave, f"leaves, to be {name}, whose address is {rival.name}'s", name=name)


def find_name(soak: Soak, address: str) -> str:
    """Return an unused host name whose first overlay address is `address`."""
    for number in soak.numbers:
        name = f"like{number}"
        derived: IPv4Address | IPv6Address = derive(soak.net, name.encode(), 0)
        if str(derived) == address and not is_edge(soak.net, derived):
            return name
    raise AssertionError("unreachable")


def _move(soak: Soak, machine: SoakMachine) -> str:
    address = soak.free_address()
    return soak.take_away(machine, machine.leave, f"leaves, to be at {address}", address=address)


def _crash_and_move(soak: Soak, machine: SoakMachine) -> str:
    address = soak.free_address()
    return soak.take_away(machine, machine.crash, f"crashes, to be at {address}", address=address)


def _readdress(soak: Soak, machine: SoakMachine) -> str:
    former = machine.node.address
    machine.readdress(soak.free_address())
    soak.release_address(former)
    return f"{machine.name}: under it, {former} becomes {machine.node.address}"


def _rotate(soak: Soak, machine: SoakMachine) -> str:
    soak.rotate(machine)
    return f"{machine.name}: key rotate"


def _move_router(soak: Soak, machine: SoakMachine) -> str:
    assert machine.router
    machine.router.move()
    return f"{machine.name}'s router moves to {machine.router.address}"


def _revoke(soak: Soak, machine: SoakMachine) -> str:
    witness = soak.rng.choice([m for m in soak.machines if m.witness])
    end = partial(soak.revoke, machine, witness)
    return soak.take_away(machine, end, f"is revoked through {witness.name}, and gets a new key")


EVENTS: Final = (
    Event("restart", "restart", _stoppable, _restart),
    Event("restart", "restart of the agent", _stoppable_split, _restart_agent),
    Event("kill", "crash", _stoppable, _crash),
    Event("kill", "kill of the agent", _stoppable, _kill("agent")),
    Event("kill", "kill of the warden", _stoppable, _kill("warden")),
    Event("kill", "kill of the helper", _stoppable, _kill("helper")),
    Event("kill", "kill of wireguard-go", _stoppable, _kill("wireguard-go")),
    Event("cut", "cut", _cuttable, _cut),
    Event("heal", "heal", _cut_off, _heal),
    Event("rotate", "rotate", _in_reach, _rotate, needs="key rotate"),
    Event("collide", "collide", _stoppable_in_reach, _collide, needs="free choice of addresses"),
    Event("address change", "move", _stoppable_without_nat, _move),
    Event("address change", "crash and move", _stoppable_without_nat, _crash_and_move),
    Event("address change", "change under the daemon", _movable, _readdress),
    Event("router", "move of the router", _behind_nat, _move_router, needs="NAT"),
    Event("revoke", "revoke", _stoppable, _revoke, needs="an owner"),
)


def draw(soak: Soak) -> tuple[Event, SoakMachine] | None:
    """Return the next event and its machine, or None if no event is possible."""
    possible = [(e, c) for e in EVENTS if e.needs not in soak.lacks and (c := e.candidates(soak))]
    if not possible:
        return None
    kind = soak.rng.choice(sorted({event.kind for event, _ in possible}))
    event, candidates = soak.rng.choice([(e, c) for e, c in possible if e.kind == kind])
    return event, soak.rng.choice(candidates)
