"""The scenarios that clusters go through. Each draws its details from the seed, and ends with a complete mesh.

First there are faults. Then all faults are over, and the mesh must be complete within a time limit. Each limit is a sum
of these times in seconds, for the profile `mesh`:

    SPREAD     30    A full exchange brings what gossip has missed. Each node begins one every 15 s, the first within 30
    PROBE      12    The slowest probe: two intervals of 0.7 s, eight times as long for a node with the worst awareness
    SUSPICION  14    The longest suspicion among up to 10 members: five intervals, four times as long with one accuser
    RETRY      18    The time between two attempts to reach a missing member. At first it is shorter: see `join_wait`
    STREAM     10    A full exchange without an answer
    SYNC       11    The current and the next set of peers, with two requests of at most 1.5 s each, and 5 s after a
                     refusal
    GREETING    5    A slow start of a session with the helper: three requests of at most 1.5 s
    MOVES      30    Five moves to another overlay address. The wait before a move doubles each time. Each move needs a
                     request to the helper and a write to the disk
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import IPv4Network
from random import Random
from typing import Final

from privhelper.bounds import Address
from tests.sim.cluster import Cluster, Fault
from tests.sim.helper import SLOWEST
from tests.sim.hostile_member import MAX_FAKES, Attacker
from tests.sim.machine import SimulatedMachine
from tests.sim.underlay import TODAY
from tests.sim.world.dozing import dozing_day
from tests.sim.world.second_day import second_day
from tests.sim.world.slow import slow_second_day
from wesher.agent.keys.rotation import MAX_SWITCH_DELAY_S, MIN_APPLY_INTERVAL_S
from wesher.agent.mesh.address.own_address import INITIAL_MOVE_DELAY_S
from wesher.agent.mesh.discovery.backoff import MAX_DELAY_S
from wesher.agent.swim.config import SwimConfig, suspicion_timeout
from wesher.agent.swim.name_takeovers import TAKEOVER_TIMEOUT_S
from wesher.agent.tunnels.peer_sync import RETRY_INTERVAL_S
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import KeyPhase, KeyRecord, encode_extensions
from wesher.common.wire.limits import CLUSTER_KEY_SIZE, NONCE_SIZE
from wesher.common.wire.messages import UserMessage
from wesher.common.wire.packet import encrypt_packet
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S
from wesher.warden.addressing import derive, is_edge

MESH: Final = SwimConfig.mesh()
SPREAD: Final = 2 * MESH.push_pull_interval
PROBE: Final = MESH.probe_interval * MESH.probe_overlap * MESH.awareness_max_multiplier
RETRY: Final = 1.5 * MAX_DELAY_S
STREAM: Final = MESH.stream_timeout
SYNC: Final = 4 * SLOWEST + RETRY_INTERVAL_S
GREETING: Final = 3 * SLOWEST + 0.5
MOVES: Final = sum(1.5 * INITIAL_MOVE_DELAY_S * 2**move + SLOWEST + 0.5 for move in range(5))
STOP: Final = 20.0
"""Seconds for a stop. Leaving takes at most five. A set of peers may be unfinished, and BYE follows."""


def longest_suspicion(members: int) -> float:
    """Return the longest suspicion among so many members."""
    shortest = suspicion_timeout(MESH.suspicion_mult, members, MESH.probe_interval)
    return shortest * MESH.suspicion_max_timeout_mult


SUSPICION: Final = longest_suspicion(10)


def join_wait(age: float) -> float:
    """Return the longest wait before the next attempt of a machine that has tried to join for `age` seconds.

    Each wait is half as long again as the last one, and jitter shortens it by at most half. So a wait is at most about
    one and a half times as long as all earlier ones together.
    """
    return min(RETRY, 1.0 + 1.5 * age)


SCENARIOS: Final[dict[str, Callable[[Cluster], None]]] = {}
"""Each ends with a complete mesh, and its docstring explains the time limit. owned_scenarios.py has more."""


def scenario(run: Callable[[Cluster], None]) -> Callable[[Cluster], None]:
    """Register a scenario under its function's name."""
    SCENARIOS[run.__name__] = run
    return run


scenario(second_day)
scenario(slow_second_day)
scenario(dozing_day)


# --- actions of an operator


def start_mesh(cluster: Cluster, size: int, *, split: bool | None = None) -> list[SimulatedMachine]:
    """Start the machines n1, n2 …, which all join n1, and wait until the mesh is complete."""
    machines = [cluster.add(f"n{number}", split=split) for number in range(1, size + 1)]
    machines[0].start()
    for machine in machines[1:]:
        machine.start(machines[0])
    cluster.report(f"{size} machines start: {', '.join(f'{m.name} ({_layout(m)})' for m in machines)}")
    cluster.converge(machines, within=GREETING + join_wait(GREETING) + SPREAD + SYNC)
    return machines


def _layout(machine: SimulatedMachine) -> str:
    return "split" if machine.split else "launcher"


def restart(cluster: Cluster, machine: SimulatedMachine, *contacts: SimulatedMachine) -> None:
    """Restart a running machine: only its agent, if the layout allows that, or both processes."""
    if machine.split and machine.helper is not None and machine.life is not None and cluster.rng.random() < 0.5:
        cluster.report(f"{machine.name}: its agent is restarted")
        machine.stop_agent()
        cluster.until(lambda: machine.life is None, within=STOP, what=f"{machine.name} stops its agent")
    else:
        stop(cluster, machine)
    machine.start(*contacts)


def stop(cluster: Cluster, machine: SimulatedMachine) -> None:
    """Stop a machine. It leaves the mesh."""
    cluster.report(f"{machine.name} is stopped")
    machine.stop()
    cluster.until(
        lambda: machine.life is None and machine.helper is None, within=STOP, what=f"{machine.name} stops and leaves"
    )


def cut_and_heal(
    cluster: Cluster, machines: Sequence[SimulatedMachine], alone: Sequence[SimulatedMachine], cut: Callable[[], None]
) -> None:
    """Cut the network, wait a random time, and heal it. Then the mesh must become complete by itself.

    After the cut, unfinished probes may still lead to accusations. The other side tries its failed members again after
    RETRY. An attempt that began during the cut may first have to fail, which takes less. Then both sides exchange what
    they believe, and refute what is wrong.
    """
    rng = cluster.rng
    seconds = rng.choice((rng.uniform(0.2, 4.0), rng.uniform(2.0, 40.0), rng.uniform(2.0, 40.0), rng.uniform(60, 300)))
    cluster.report(f"for {seconds:.1f} s {', '.join(machine.name for machine in alone)} cut off")
    cut()
    cluster.run(seconds)
    cluster.calm()
    cluster.converge(machines, within=PROBE + RETRY + SUSPICION + SPREAD + SYNC)


# --- starts


@scenario
def start_together(cluster: Cluster) -> None:
    """All machines of a new mesh start within two seconds, in random order.

    They join either the first machine or all machines. A contact may not run yet. After two seconds and GREETING, all
    run. A machine then waits at most `join_wait` for its next attempt. After that, all members must become known to
    all, and the helpers must get their peers.
    """
    rng = cluster.rng
    machines = [cluster.add(f"n{number}") for number in range(1, rng.randint(4, 7) + 1)]
    first = machines[0]
    everybody = rng.random() < 0.5
    cluster.report(f"{len(machines)} machines start, and join {'each other' if everybody else first.name}")

    for machine in rng.sample(machines, len(machines)):
        if everybody:
            contacts = machines
        elif machine is first:
            contacts = []
        else:
            contacts = [first]
        at = rng.uniform(0, 2)
        cluster.report(f"{machine.name} ({_layout(machine)}) starts after {at:.1f} s")
        cluster.underlay.after(at, partial(machine.start, *contacts))

    cluster.run(2)
    cluster.converge(machines, within=GREETING + join_wait(2 + GREETING) + SPREAD + SYNC)


@scenario
def join_in_bad_weather(cluster: Cluster) -> None:
    """Machines join one after the other while datagrams are lost, duplicated and late. Then the network recovers.

    Streams still work, so no machine waits long to join. But some suspicions may not be over, and gossip has lost
    messages.
    """
    rng = cluster.rng
    cluster.weather.latency = (0.005, rng.uniform(0.02, 0.2))
    cluster.weather.loss = rng.uniform(0, 0.3)
    cluster.weather.duplicate = rng.uniform(0, 0.3)
    cluster.weather.stray = rng.uniform(0, 0.2)
    cluster.report(f"{cluster.weather}")

    machines: list[SimulatedMachine] = []
    for number in range(1, rng.randint(4, 7) + 1):
        machine = cluster.add(f"n{number}")
        cluster.report(f"{machine.name} ({_layout(machine)}) starts")
        machine.start(*rng.sample(machines, min(len(machines), rng.randint(1, 2))))
        machines.append(machine)
        cluster.run(rng.uniform(0.1, 3))

    cluster.run(rng.uniform(0, 15))
    cluster.calm()
    cluster.converge(machines, within=GREETING + join_wait(GREETING) + SUSPICION + SPREAD + SYNC)


# --- cuts


@scenario
def half_is_cut_off(cluster: Cluster) -> None:
    """The mesh falls into two halves for up to 300 s."""
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))
    alone = rng.sample(machines, len(machines) // 2)
    cut_and_heal(cluster, machines, alone, lambda: cluster.cut(*alone))


@scenario
def one_is_cut_off(cluster: Cluster) -> None:
    """One machine loses the connection to all others for up to 300 s."""
    machines = start_mesh(cluster, cluster.rng.randint(4, 7))
    alone = cluster.rng.choice(machines)
    cut_and_heal(cluster, machines, [alone], lambda: cluster.cut(alone))


@scenario
def one_way_is_cut(cluster: Cluster) -> None:
    """Some machines receive nothing, or nobody receives them, for up to 300 s. This affects UDP, TCP or both.

    A machine that receives nothing considers all others failed. A machine that nobody receives is considered failed.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))
    alone = rng.sample(machines, rng.randint(1, 2))
    inward = rng.random() < 0.5
    kinds = rng.choice((("udp",), ("tcp",), ("udp", "tcp")))
    cluster.report(f"cut: {kinds}, {'what comes in' if inward else 'what goes out'}")
    cut = partial(cluster.cut, *alone, inward=inward, outward=not inward, kinds=kinds)
    cut_and_heal(cluster, machines, alone, cut)


# --- machines without processor time


@scenario
def some_are_paused(cluster: Cluster) -> None:
    """Machines pause once or several times, for half a second to half a minute.

    The others may consider them failed. With its first full exchange, within 30 s, a machine learns that, and refutes
    it. The refutation must reach all others, and a new suspicion may begin meanwhile.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))
    for _ in range(rng.randint(1, 3)):
        machine = rng.choice(machines)
        seconds = rng.choice((rng.uniform(0.3, 4), rng.uniform(2, 30)))
        cluster.report(f"{machine.name} stands still for {seconds:.1f} s")
        machine.pause(seconds)
        cluster.run(rng.uniform(0, 1.2) * seconds)
    last = max(machine.remaining_pause for machine in machines)
    cluster.run(last)
    cluster.calm()
    cluster.converge(machines, within=2 * SPREAD + SUSPICION + SYNC)


@scenario
def some_are_slow(cluster: Cluster) -> None:
    """Machines need up to 80 ms for each input, which is more than they have, for up to half a minute.

    They remember all members, so the time limit is the same as after a pause.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))
    for machine in rng.sample(machines, rng.randint(1, 2)):
        effort = rng.uniform(0.001, 0.08)
        cluster.report(f"{machine.name} takes {effort * 1000:.0f} ms for each input")
        machine.slow(effort)
    cluster.run(rng.uniform(5, 30))
    cluster.calm()
    cluster.converge(machines, within=2 * SPREAD + SUSPICION + SYNC)


@scenario
def clocks_are_set(cluster: Cluster) -> None:
    """Clocks jump by up to eleven hours, or lose their time completely, and machines restart.

    Two clocks never differ by more than a day. A restarted machine begins above the incarnation that it has saved, so
    the others accept it. A machine that does not restart notices nothing.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 6))

    for _ in range(rng.randint(2, 4)):
        machine = rng.choice(machines)
        unset = rng.random() < 0.2
        target = -TODAY - int(cluster.now) if unset else rng.randint(-11 * 3600, 11 * 3600)
        cluster.report(f"{machine.name}: its clock is {target} s ahead")
        machine.step_clock(target - machine.clock_ahead)
        if rng.random() < 0.7:
            restart(cluster, machine, *rng.sample(cluster.others(machine), 1))
        cluster.run(rng.uniform(0, 5))
        if unset:
            cluster.report(f"{machine.name}: its clock is set")
            machine.step_clock(-machine.clock_ahead)
        cluster.run(rng.uniform(0, 5))

    cluster.calm()
    cluster.converge(machines, within=GREETING + join_wait(GREETING) + SUSPICION + SPREAD + SYNC)


# --- machines that end and return


@scenario
def some_crash(cluster: Cluster) -> None:
    """Machines lose power, and return later with a new key. Some return with an empty disk, and get a contact to join.

    The contact may have crashed too, so the limit includes an exchange without an answer.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))

    crashed = rng.sample(machines, rng.randint(1, 2))
    for machine in crashed:
        cluster.report(f"{machine.name} crashes")
        machine.crash()
        cluster.run(rng.uniform(0, 3))
    cluster.run(rng.choice((0, rng.uniform(0, 10), rng.uniform(10, 70))))

    there = [machine for machine in machines if machine not in crashed]
    for machine in crashed:
        empty = rng.random() < 0.5
        if empty:
            machine.disk.content = None
        cluster.report(f"{machine.name} starts again{' with an empty disk' if empty else ''}")
        machine.start(*([rng.choice(there)] if empty or rng.random() < 0.5 else []))
        cluster.run(rng.uniform(0, 2))

    cluster.calm()
    cluster.converge(machines, within=GREETING + join_wait(GREETING) + STREAM + SUSPICION + SPREAD + SYNC)


@scenario
def agents_are_restarted(cluster: Cluster) -> None:
    """Agents of the split layout are killed or stopped, and return within 20 s. Meanwhile, no tunnel may disappear.

    The other members may consider them failed, so the limit includes a suspicion.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 6), split=True)
    for machine in machines:
        cluster.add_check(partial(_keeps_its_peers, machine, {peer.name for peer in _in_force(machine)}))

    for machine in rng.sample(machines, rng.randint(1, 3)):
        if rng.random() < 0.5:
            cluster.report(f"{machine.name}: its agent is killed")
            machine.kill_agent()
        else:
            cluster.report(f"{machine.name}: its agent is told to stop")
            machine.stop_agent()
            cluster.until(
                lambda machine=machine: machine.life is None, within=STOP, what=f"{machine.name}'s agent stops"
            )
        cluster.run(rng.uniform(0, 20))
        cluster.report(f"{machine.name}: its agent is back")
        machine.start(*rng.sample(cluster.others(machine), rng.randint(0, 1)))
        cluster.run(rng.uniform(0, 3))

    cluster.converge(machines, within=GREETING + join_wait(GREETING) + SUSPICION + SPREAD + SYNC)


def _in_force(machine: SimulatedMachine) -> list:
    assert machine.helper is not None
    return machine.helper.peers


def _keeps_its_peers(machine: SimulatedMachine, names: set[str]) -> Iterator[str]:
    if machine.helper is not None and not names <= (there := {peer.name for peer in _in_force(machine)}):
        yield f"{machine.name} has lost the tunnels to {sorted(names - there)}"


@scenario
def all_crash_at_once(cluster: Cluster) -> None:
    """The power fails everywhere. Twelve machines return within five seconds, and remember each other.

    The last machine finds all others. With twelve members, the longest suspicion is a little longer.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, 12)
    cluster.run(rng.uniform(2, 5))
    cluster.report("the power fails")
    for machine in machines:
        machine.crash()
    cluster.run(rng.uniform(1, 5))
    for machine in machines:
        at = rng.uniform(0, 5)
        cluster.report(f"{machine.name} comes back after {at:.1f} s")
        cluster.underlay.after(at, machine.start)
    cluster.run(5)
    cluster.converge(machines, within=GREETING + join_wait(5 + GREETING) + longest_suspicion(12) + SPREAD + SYNC)


@scenario
def one_moves(cluster: Cluster) -> None:
    """A machine leaves or crashes, and returns at another address. Its name is the same, its disk may be empty.

    The other members give the name to the new address after a failed probe of the old one. If they do not know that the
    machine has left, they must first consider it failed, which takes a probe and a suspicion. The machine may also try
    its own old address first, which takes STREAM.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))

    machine = rng.choice(machines)
    crashes = rng.random() < 0.5
    if crashes:
        cluster.report(f"{machine.name} crashes")
        machine.crash()
    else:
        stop(cluster, machine)
    cluster.run(rng.choice((0, rng.uniform(0, 2), rng.uniform(0, 30), rng.uniform(60, 120))))
    if not crashes and rng.random() < 0.3:
        cluster.converge(cluster.others(machine), within=SPREAD + SYNC, gone=[machine.name])

    if rng.random() < 0.3:
        cluster.report(f"{machine.name} has an empty disk")
        machine.disk.content = None
    machine.move(cluster.place())
    cluster.report(f"{machine.name} comes back at {machine.at}")
    machine.start(rng.choice(cluster.others(machine)))

    cluster.converge(machines, within=GREETING + join_wait(GREETING) + STREAM + 2 * PROBE + SUSPICION + SPREAD + SYNC)


@scenario
def some_are_forgotten(cluster: Cluster) -> None:
    """Machines crash, leave or are cut off, and one or two operators let the mesh forget them.

    Meanwhile, another machine is away. Some of the forgotten machines return before or after the command. In the end,
    each running machine must be a normal member, also if it was cut off. No member may remember a machine that does not
    run, neither through gossip nor through full exchanges. The time limit is the sum for a crash and a cut.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(5, 7))
    *lost, away, first, second = rng.sample(machines, rng.randint(4, 5))

    is_cut_off = rng.random() < 0.3
    if is_cut_off:
        cluster.report(f"{', '.join(machine.name for machine in lost)} cut off")
        cluster.cut(*lost)
    else:
        for machine in lost:
            _crash_or_stop(cluster, machine)
    if rng.random() < 0.7:
        cluster.report(f"{away.name} crashes")
        away.crash()
    cluster.run(rng.choice((rng.uniform(0, 20), PROBE + SUSPICION, rng.uniform(60, 200))))

    operators = rng.sample((first, second), rng.randint(1, 2))
    restarted = _forget_and_restart_some(cluster, operators, lost, is_cut_off=is_cut_off)
    if away.life is None:
        away.start()

    gone = [] if is_cut_off else [machine for machine in lost if machine not in restarted]
    there = [machine for machine in machines if machine not in gone]
    bound = GREETING + join_wait(GREETING) + PROBE + RETRY + STREAM + SUSPICION + SPREAD + SYNC
    cluster.calm()
    cluster.converge(there, within=bound)

    for machine in gone:  # an operator who was too early got an error, because the member was still alive
        first.forget(machine.name)
    names = {machine.name for machine in gone}
    cluster.converge(there, within=SPREAD + SYNC, gone=names)
    _expect_forgotten(cluster, there, names)


def _crash_or_stop(cluster: Cluster, machine: SimulatedMachine) -> None:
    if cluster.rng.random() < 0.5:
        cluster.report(f"{machine.name} crashes")
        machine.crash()
    else:
        stop(cluster, machine)


def _forget_and_restart_some(
    cluster: Cluster, operators: Sequence[SimulatedMachine], lost: Sequence[SimulatedMachine], *, is_cut_off: bool
) -> list[SimulatedMachine]:
    """Let each operator forget each of the `lost` machines, and return those that were started again meanwhile.
    Machines that are only cut off still run, so none of them is started."""
    rng = cluster.rng
    restarted: list[SimulatedMachine] = []
    for operator in operators:
        for machine in lost:
            cluster.report(f"{operator.name}: forget {machine.name}")
            operator.forget(machine.name)
            if not is_cut_off and machine not in restarted and rng.random() < 0.4:
                cluster.run(rng.choice((0.0, rng.uniform(0, 1), rng.uniform(0, 10))))
                cluster.report(f"{machine.name} starts again")
                machine.start()
                restarted.append(machine)
        cluster.run(rng.choice((0.0, rng.uniform(0, 3))))
    return restarted


def _expect_forgotten(cluster: Cluster, machines: Sequence[SimulatedMachine], names: set[str]) -> None:
    """Check that no machine has any of these names in its memory or in its hosts file. Raises Fault otherwise."""
    for machine in machines:
        if strays := machine.known_names & names:
            raise Fault(f"{machine.name} still remembers {sorted(strays)}")
        strays = names.intersection(name for _, name in machine.system.hosts.lines)
        if strays and cluster.owner is None:  # with an owner, the agent alone can't release a name
            raise Fault(f"{machine.name} still holds the names {sorted(strays)}")


# --- addresses


@scenario
def names_collide(cluster: Cluster) -> None:
    """In a network of 14 addresses, two or three names lead to the same address.

    Machines start, restart with or without their disk, and are cut off. In the end, each has its own address, and all
    machines agree on the owners.

    First the members must find each other, as after a crash and a cut. Then each machine that has lost its address
    moves, and the last move must reach all others.
    """
    rng = cluster.rng
    cluster.overlay_net = IPv4Network("10.77.0.0/28")
    names = _make_conflicting_names(cluster, rng.randint(2, 3), rng.randint(1, 4))
    machines = [cluster.add(name) for name in names]
    rivals = machines[: len(machines) // 2 + 1]
    cluster.report(f"of {', '.join(names)} the first meet on one address")

    if rng.random() < 0.5:
        alone = rng.sample(machines, len(machines) // 2)
        cluster.report(f"{', '.join(machine.name for machine in alone)} cut off")
        cluster.cut(*alone)
    for machine in rng.sample(machines, len(machines)):
        machine.start(*cluster.others(machine))
        cluster.run(rng.choice((0, rng.uniform(0, 2), rng.uniform(0, 10))))

    bound = GREETING + join_wait(GREETING) + PROBE + RETRY + STREAM + SUSPICION + 2 * SPREAD + MOVES + SYNC
    cluster.run(rng.uniform(0, 20))
    cluster.calm()
    cluster.converge(machines, within=bound)

    for _ in range(rng.randint(1, 3)):
        machine = rng.choice(rivals)
        match rng.choice(("crash", "empty", "restart", "cut")):
            case "restart":
                restart(cluster, machine, *cluster.others(machine))
            case "cut":
                cluster.report(f"{machine.name} is cut off")
                cluster.cut(machine)
                cluster.run(rng.choice((rng.uniform(1, 20), rng.uniform(60, 200))))
                cluster.calm()
            case how:
                cluster.report(f"{machine.name} crashes{' and forgets' if how == 'empty' else ''}")
                machine.crash()
                cluster.run(rng.choice((0, rng.uniform(0, 20), rng.uniform(60, 200))))
                if how == "empty":
                    machine.disk.content = None
                machine.start(*cluster.others(machine))
        cluster.run(rng.choice((0, rng.uniform(0, 5))))

    cluster.calm()
    cluster.converge(machines, within=bound)


def _make_conflicting_names(cluster: Cluster, conflicting: int, others: int) -> list[str]:
    """Return `conflicting` names that lead to the same usable address, and some other names."""
    net = cluster.overlay_net
    by_address: dict[Address, list[str]] = {}
    for number in range(1000):
        name = f"m{cluster.rng.randrange(10_000)}-{number}"
        address = derive(net, name.encode(), 0)
        found = by_address.setdefault(address, [])
        found.append(name)
        if len(found) == conflicting and not is_edge(net, address):
            return [*found, *(f"n{number}" for number in range(others))]
    raise AssertionError("a thousand names never met in a net of sixteen addresses")


# --- keys


@scenario
def keys_change(cluster: Cluster) -> None:
    """One or two operators rotate the cluster key, while machines crash, restart, are cut off, or have a full disk.

    Then all faults are over, and an operator rotates the key again. All members must encrypt with the same key. After
    its short grace period, the old key must be gone, and no member may be lost.

    The limit for the complete mesh is the same as after a crash and a cut, because a member with another key is tried
    with the next key at once. The new key needs three times SPREAD: the members must receive it, report that, and use
    it.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(3, 7))
    bound = GREETING + join_wait(GREETING) + PROBE + RETRY + STREAM + SUSPICION + SPREAD + SYNC

    commands = rng.randint(0, 2)
    for _ in range(rng.randint(1, 4)):
        machine = rng.choice(machines)
        if commands and rng.random() < 0.6:
            commands -= 1
            cluster.report(f"{machine.name}: key rotate")
            machine.rotate(3600)
            cluster.run(rng.choice((0.0, rng.uniform(0, 1), rng.uniform(0, 10))))

        match rng.choice(("crash", "empty", "restart", "cut", "full", "nothing")):
            case "restart":
                restart(cluster, machine, *cluster.others(machine))
            case "cut":
                alone = rng.sample(machines, len(machines) // 2)
                cluster.report(f"{', '.join(other.name for other in alone)} cut off")
                cluster.cut(*alone)
            case "full":
                cluster.report(f"{machine.name}: its disk is full")
                machine.disk.is_full = True
            case "crash" | "empty" as how:
                cluster.report(f"{machine.name} crashes{' and forgets' if how == 'empty' else ''}")
                machine.crash()
                cluster.run(rng.choice((0, rng.uniform(0, 20))))
                if how == "empty":
                    machine.disk.content = None
                machine.start(*cluster.others(machine))

        cluster.run(rng.choice((rng.uniform(0, 1), rng.uniform(0, 20), rng.uniform(60, 200))))

    cluster.calm()
    cluster.converge(machines, within=bound, stable_for=0)  # a rotation may not be finished

    last = rng.choice(machines)
    before = _primaries(machines)
    cluster.report(f"{last.name}: key rotate, the last time")
    last.rotate(60)
    cluster.until(
        lambda: _primaries(machines).isdisjoint(before), within=3 * SPREAD, what="everybody seals with a new key"
    )
    cluster.run(2 * MIN_APPLY_INTERVAL_S)  # a member saves a key before it announces it
    cluster.converge(machines, within=SPREAD + SYNC)

    assert last.keys is not None
    if last.keys.primary.grace > 60:  # the key was announced before, with a long grace period
        return
    cluster.run(62)
    for machine in machines:
        if machine.keys is None or not before.isdisjoint(machine.keys.raw_keys):
            raise Fault(f"{machine.name} still has the key of before")
    cluster.converge(machines, within=SPREAD)


@scenario
def keys_are_invented(cluster: Cluster) -> None:
    """A member sends invented keys, other ones to each machine, while machines crash, restart, are cut off, or change
    the key.

    Afterwards all machines must understand each other, with the same limit as in `keys_change`. Then a rotation must
    work at the first try.
    """
    rng = cluster.rng
    cluster.forged = True
    machines = start_mesh(cluster, rng.randint(3, 6))
    attacker = cluster.place()

    for _ in range(rng.randint(1, 5)):
        _invent_keys(cluster, attacker, machines)
        cluster.run(rng.choice((0, rng.uniform(0, 5))))
        machine = rng.choice(machines)

        match rng.choice(("crash", "blackout", "restart", "cut", "calm", "rotate", "nothing")):
            case "crash" | "blackout" as how:
                crashed = [machine] if how == "crash" else machines
                cluster.report(f"{', '.join(other.name for other in crashed)} crashed")
                for other in crashed:
                    other.crash()
                for other in crashed:
                    cluster.run(rng.choice((0, rng.uniform(0, 90))))
                    other.start(*cluster.others(other))
            case "restart":
                restart(cluster, machine, *cluster.others(machine))

            case "cut":
                alone = rng.sample(machines, len(machines) // 2)
                cluster.report(f"{', '.join(other.name for other in alone)} cut off")
                cluster.cut(*alone)
            case "calm":
                cluster.calm()
            case "rotate":
                cluster.report(f"{machine.name}: key rotate")
                machine.rotate(rng.choice((60, 3600)))

        cluster.run(rng.choice((rng.uniform(0, 20), rng.uniform(60, 200))))

    cluster.calm()
    cluster.converge(
        machines,
        within=GREETING + join_wait(GREETING) + PROBE + RETRY + STREAM + SUSPICION + SPREAD + SYNC,
        stable_for=0,
    )

    before = _primaries(machines)
    last = rng.choice(machines)
    cluster.report(f"{last.name}: key rotate, the last time")
    last.rotate(60)
    cluster.until(
        lambda: len(now := _primaries(machines)) == 1 and now.isdisjoint(before),
        within=3 * SPREAD,
        what="everybody has the operator's key",
    )
    cluster.converge(machines, within=MAX_SWITCH_DELAY_S + SPREAD + SYNC)


def _invent_keys(cluster: Cluster, attacker: Endpoint, machines: Sequence[SimulatedMachine]) -> None:
    """Send new keys to some machines or to all, in datagrams under the key of each."""
    rng = cluster.rng
    kinds = rng.choice((("old",), ("new",), ("future",), ("old", "new", "future")))
    phases = rng.choice(((KeyPhase.USED,), (KeyPhase.INSTALLED,), tuple(KeyPhase)))
    grace = rng.choice((0, 3600, 0xFFFF_FFFF))
    count = rng.choice((1, 11, 30))
    victims = rng.sample(machines, rng.randint(1, len(machines)))
    names = ", ".join(machine.name for machine in victims)
    cluster.report(f"attack: {count} {'/'.join(kinds)} keys for each of {names}")

    for machine in victims:
        if machine.node is None:
            continue
        today = int(machine.calendar())
        for number in range(count):
            epoch = _invent_epoch(rng, rng.choice(kinds), today, number)
            record = KeyRecord(rng.randbytes(CLUSTER_KEY_SIZE), epoch, grace, rng.choice(phases))
            message = encode(UserMessage(encode_extensions([record])))
            packet = encrypt_packet([message], machine.node.keyring, rng.randbytes(NONCE_SIZE))
            cluster.underlay.send_datagram(attacker, machine.at, packet)


def _invent_epoch(rng: Random, kind: str, today: int, number: int) -> int:
    """Return an "old", "new" or "future" epoch for the key with this number."""
    if kind == "old":
        return rng.randint(1, today)
    if kind == "new":
        return today + number
    return today + MAX_CLOCK_SKEW_S - number


def _primaries(machines: Sequence[SimulatedMachine]) -> set[bytes]:
    return {machine.keys.primary.key for machine in machines if machine.keys is not None}


# --- kernels, disks and attackers


@scenario
def kernels_refuse(cluster: Cluster) -> None:
    """Members leave and return, kernels refuse in the middle of a change, disks are full, and other programs change
    links.

    After several repairs, the helper's next check may come as late as LONGEST_PAUSE_S, 60 s. The rest is the limit for
    a crash.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 6))

    away: SimulatedMachine | None = None
    for _ in range(rng.randint(4, 8)):
        machine = rng.choice(machines)
        match rng.choice(("refuse", "disk", "meddle", "go")):
            case "refuse" if machine.helper is not None and machine.helper.is_configured:
                steps = rng.randint(0, 4)
                seconds = rng.uniform(0.5, 8)
                cluster.report(f"{machine.name}: after {steps} steps its kernel refuses for {seconds:.1f} s")
                machine.helper.refuse(steps, seconds)
            case "disk":
                machine.disk.is_full = not machine.disk.is_full
                cluster.report(f"{machine.name}: its disk is {'full' if machine.disk.is_full else 'free again'}")
            case "meddle" if machine.helper is not None:
                cluster.report(f"{machine.name}: somebody {machine.helper.disturb()}")

            case "go" if away is None:
                away = machine
                cluster.report(f"{away.name} crashes")
                away.crash()
            case "go" if away is not None:
                cluster.report(f"{away.name} starts")
                away.start(rng.choice(cluster.others(away)))
                away = None
            case _:
                pass

        cluster.run(rng.uniform(0.1, 6))
        for lost in machines:
            if lost is not away and lost.life is None:
                cluster.report(f"{lost.name}: its service manager starts it again")
                lost.start(*cluster.others(lost))

    if away is not None:
        away.start(rng.choice(cluster.others(away)))
    cluster.calm()
    cluster.run(8)
    cluster.converge(machines, within=60 + GREETING + join_wait(GREETING) + SUSPICION + SPREAD + SYNC)


@scenario
def one_is_hostile(cluster: Cluster) -> None:
    """A member with the cluster key forges, floods and fuzzes for up to 20 s. Then it is removed.

    All safety rules hold for the honest machines the whole time. Afterwards, all machines must consider the invented
    members failed. One of them probes each invented member within two rounds of its probes. This probe may be slow. The
    suspicion is as long as in a mesh with all invented members. Some honest members have been forced to very high
    incarnations, or are considered failed. The next full exchanges correct that.

    The limit begins when no invented member can return under a name that it has left. Such a takeover needs
    TAKEOVER_TIMEOUT_S, PROBE for the decision, and SUSPICION for the last forged message. The mesh must be complete
    only for a moment: when the last invented Go member has been gone for a minute, the format of the metadata may
    change.

    If the attacker forges leaves of all members at once, the limit is the same, because each member soon learns that,
    and refutes it.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 6))
    attacker = Attacker(cluster, machines)
    attacker.begin(pace=(0.02, rng.choice((0.1, 0.5, 1.0))))
    cluster.run(rng.uniform(3, 20))
    attacker.expel()
    cluster.report("the attacker is thrown out")
    everybody = len(machines) + 2 * MAX_FAKES
    rings = 2 * everybody * MESH.probe_interval
    cluster.calm()
    cluster.run(TAKEOVER_TIMEOUT_S + PROBE + SUSPICION)
    cluster.converge(machines, within=rings + PROBE + longest_suspicion(everybody) + 2 * SPREAD + SYNC, stable_for=0)


@scenario
def chaos(cluster: Cluster) -> None:
    """Random faults of all kinds for a while. Then machines that do not run are started, and nothing else is done.

    These machines need GREETING. Unfinished probes need PROBE. Members that are considered failed are found after RETRY
    and STREAM, and refute that within SUSPICION and SPREAD. A helper whose kernel has refused several times may wait 60
    s.
    """
    rng = cluster.rng
    machines = start_mesh(cluster, rng.randint(4, 7))
    until = cluster.now + rng.uniform(15, 40)
    while cluster.now < until:
        _trouble(cluster, machines)
        cluster.run(rng.uniform(0.2, 4))
    _calm_and_start(cluster, machines)
    cluster.converge(machines, within=GREETING + PROBE + RETRY + STREAM + SUSPICION + SPREAD + SYNC + 60)


@scenario
def everything(cluster: Cluster) -> None:
    """All faults of `chaos`, address collisions, moves and key rotations together. Then all machines are started.

    The network has 14 addresses. The limit is longer than that of `chaos`: a name may belong to a machine that must
    first be considered failed, and that was alive when the cut ended. Then each machine that has lost its address
    moves, and the others must learn that. The last key must reach all members, as in `keys_change`.
    """
    rng = cluster.rng
    cluster.overlay_net = IPv4Network("10.77.0.0/28")
    machines = [cluster.add(name) for name in _make_conflicting_names(cluster, rng.randint(2, 3), rng.randint(2, 4))]
    for machine in machines:
        machine.start(*cluster.others(machine))
    cluster.converge(machines, within=GREETING + join_wait(GREETING) + STREAM + SUSPICION + 2 * SPREAD + MOVES + SYNC)

    commands = rng.randint(0, 2)
    until = cluster.now + rng.uniform(20, 60)
    while cluster.now < until:
        machine = rng.choice(machines)
        match rng.choice(("move", "key", "trouble", "trouble", "trouble")):
            case "move":
                cluster.report(f"{machine.name} crashes, and comes back elsewhere")
                machine.crash()
                cluster.run(rng.uniform(1, 4))  # incarnations count seconds, so each start needs another one
                machine.move(cluster.place())
                machine.start(*rng.sample(cluster.others(machine), rng.randint(0, 2)))
            case "key" if commands:
                commands -= 1
                cluster.report(f"{machine.name}: key rotate")
                machine.rotate(3600)
            case _:
                _trouble(cluster, machines)
        cluster.run(rng.uniform(0.2, 4))

    _calm_and_start(cluster, machines)
    found = GREETING + 2 * PROBE + RETRY + STREAM + 2 * SUSPICION + SPREAD
    cluster.converge(
        machines, within=found + MOVES + SPREAD + SYNC + 60, stable_for=0
    )  # a rotation may not be finished

    before = _primaries(machines)
    last = rng.choice(machines)
    cluster.report(f"{last.name}: key rotate, the last time")
    last.rotate(3600)
    cluster.until(
        lambda: _primaries(machines).isdisjoint(before), within=3 * SPREAD, what="everybody seals with a new key"
    )
    cluster.run(2 * MIN_APPLY_INTERVAL_S)  # a member saves a key before it announces it
    cluster.converge(machines, within=SPREAD + SYNC)


def _calm_and_start(cluster: Cluster, machines: Sequence[SimulatedMachine]) -> None:
    """End all faults, and start the machines that do not run."""
    cluster.calm()
    cluster.run(max(8.0, *(machine.remaining_pause for machine in machines)))
    for machine in machines:
        if machine.life is None:
            cluster.report(f"{machine.name} is started")
            machine.start(*cluster.others(machine))


def _trouble(cluster: Cluster, machines: Sequence[SimulatedMachine]) -> None:
    rng = cluster.rng
    machine = rng.choice(machines)

    match rng.choice(
        ("crash", "kill", "signal", "stop", "start", "start", "pause", "slow", "cut", "weather", "refuse", "clock")
    ):
        case "crash" if machine.life is not None:
            cluster.report(f"{machine.name} crashes")
            machine.crash()
        case "kill" if machine.life is not None:
            process = rng.choice(("agent", "helper"))
            cluster.report(f"{machine.name}: its {process} is killed")
            kill = machine.kill_agent if process == "agent" else machine.kill_helper
            kill()
        case "signal" if machine.life is not None:
            cluster.report(f"{machine.name}: its agent is told to stop")
            machine.stop_agent()
        case "stop" if machine.helper is not None:
            cluster.report(f"{machine.name} is told to stop")
            machine.stop()
        case "start" if machine.life is None:
            cluster.report(f"{machine.name} is started")
            machine.start(*rng.sample(cluster.others(machine), rng.randint(0, 2)))

        case "pause":
            seconds = rng.uniform(0.2, 8)
            cluster.report(f"{machine.name} stands still for {seconds:.1f} s")
            machine.pause(seconds)
        case "slow":
            effort = rng.choice((0.0, rng.uniform(0.001, 0.05)))
            cluster.report(f"{machine.name} takes {effort * 1000:.0f} ms for each input")
            machine.slow(effort)

        case "cut":
            alone = rng.sample(machines, rng.randint(0, len(machines) // 2))
            cluster.report(f"cut off: {[machine.name for machine in alone]}")
            cluster.cut(*alone, inward=rng.random() < 0.8)
        case "weather":
            cluster.weather.loss = rng.uniform(0, 0.3)
            cluster.weather.duplicate = rng.uniform(0, 0.3)
            cluster.weather.stray = rng.uniform(0, 0.2)
            cluster.report(f"{cluster.weather.loss:.2f} of datagrams are lost")

        case "refuse" if machine.helper is not None and machine.helper.is_configured:
            cluster.report(f"{machine.name}: its kernel refuses")
            machine.helper.refuse(rng.randint(0, 3), rng.uniform(0.5, 5))
        case "clock":
            ahead = rng.randint(-3600, 3600)
            cluster.report(f"{machine.name}: its clock is {ahead} s ahead")
            machine.step_clock(ahead - machine.clock_ahead)
        case _:
            pass
