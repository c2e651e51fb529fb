"""What must hold for every guide, through every event.

1. It heals. Within 30 s of the last fault, any two machines that have a path can talk, and nobody has to log in.
2. It fails closed. From power-on to power-off, a packet for a node or an accepted subnet goes through a tunnel or
   nowhere, a node's name keeps its overlay address, and no packet arrives that an access rule forbids.
3. It tells the truth. If two nodes can't talk, `status --check` says so on at least one of them. If all can, it says
   nothing.
4. It finds direct paths. Two nodes behind ordinary routers stop using the relay again, within the same 30 s.

The 30 s are a claim about an idle machine, so the checks allow more (`tests.lab.bound`) and report the time.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from tests.lab import bound, until
from tests.lab.guests import look_up
from tests.matrix.computer import Computer
from tests.matrix.traffic import ROUND_S, Flow
from tests.matrix.world import World

HEAL_S: Final = 30.0
STEADY_S: Final = 8.0
"""How long the flows must stay up to count as healed. A node that has just started can work for some seconds, and then
talk its peers into an address that doesn't."""


class Checks:
    """The checks of one row. `violations` has a line for each broken promise, and `heal_s` the longest recovery."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._revoked: set[str] = set()
        self.violations: list[str] = []
        self.heal_s = 0.0
        self.has_healed = True
        """Whether the mesh became whole and quiet in time, so that the next row can use it."""

    def check_outage(self, *absent: str) -> None:
        """Check the mesh while the `absent` computers are off, or cannot be found. The others must carry on, and must
        not pretend that all is well."""
        self._check_flows(self._world.list_possible_flows(absent), f"without {', '.join(absent)}")
        self._check_that_outages_are_reported()
        self.check_held_names()

    def check_held_names(self) -> None:
        """Check that every computer still has the others' names, whichever of them are off. Only revoked ones go."""
        members = {
            name: address for name, address in self._world.overlay_addresses.items() if name not in self._revoked
        }
        for name in members:
            lines = [line.split()[:2] for line in self._world.computers[name].read_hosts_file().splitlines()]
            if lost := [other for other, address in members.items() if other != name and [address, other] not in lines]:
                self.violations.append(f"leaves names to the DNS: {name} has lost {', '.join(lost)}")

    def check_revocation(self, *revoked: str) -> None:
        """Check that the running nodes drop the `revoked` ones and carry on, and that those know what has happened."""
        world = self._world
        self._revoked.update(revoked)
        switched_off = [name for name, computer in world.computers.items() if not computer.is_on]
        members = [computer for name, computer in world.computers.items() if name not in (*revoked, *switched_off)]
        flows = [flow for flow in world.traffic.flows if flow.source in revoked or flow.target in revoked]

        def is_revoked() -> bool:
            is_named = any(member.machine.run("getent", "hosts", *revoked).out for member in members)
            return not is_named and world.traffic.list_down(flows) == flows

        def know_of_revocation() -> bool:
            return all("revoked" in self._collect_complaints()[name] for name in revoked)

        until(is_revoked, HEAL_S, f"every node has dropped {', '.join(revoked)}", ROUND_S)
        self.check_outage(*revoked, *switched_off)
        until(know_of_revocation, HEAL_S, "they know it")
        assert is_revoked(), "a revoked node is back"

    def check_while_muted(self, name: str) -> None:
        """Check that the others reach a computer that sends no probes itself."""
        self._check_flows([flow for flow in self._world.traffic.flows if flow.source != name], f"while {name} is idle")

    def check_traffic(self, when: str) -> None:
        """Check that all flows come up, by whatever path."""
        self._check_flows(self._world.traffic.flows, when)

    def check_traffic_and_names(self, when: str, since: float) -> None:
        """Like `check_recovery`, while the nodes still have a reason to complain."""
        if not self._await_flows(self._world.traffic.flows, since):
            self._report_down(self._world.traffic.flows, when)
        self.violations += self._list_wrong_names()

    def check_recovery(self, since: float) -> None:
        """Check the mesh after its last fault, which ended at `since` by the monotonic clock."""
        self._await_health(since)
        if self.has_healed and self._world.direct_pair:
            self._await_direct_path(self._world.direct_pair, since)
        self.violations += [f"leaks: {leak}" for leak in self._world.capture.take_leaks()]
        self.violations += [
            f"lets forbidden packets in: {intrusion}" for intrusion in self._world.traffic.take_intrusions()
        ]

    def _await_health(self, since: float) -> None:
        flows = self._world.traffic.flows
        traffic = self._world.traffic
        while self._await_flows(flows, since):
            up_since = traffic.get_up_since(flows)
            faults = [f"raises a false alarm: {name}: {text}" for name, text in self._collect_complaints().items()]
            faults += self._list_wrong_names()
            has_held = traffic.get_up_since(flows) == up_since
            if has_held and not faults:
                return
            if has_held and time.monotonic() > since + bound(HEAL_S):
                self._give_up(*faults)
                return
        self._report_down(flows, "after the event")
        self._check_that_outages_are_reported()

    def _await_direct_path(self, pair: tuple[str, str], since: float) -> None:
        """A failed attempt also sends probes straight to the other router, but for no more than a moment."""
        while True:
            now = time.monotonic()
            direct_since = self._world.get_direct_since(*pair)
            if (direct_since or now) > since + bound(HEAL_S):
                self.violations.append(f"stays relayed for {bound(HEAL_S):g} s: {' and '.join(pair)}")
                return
            if direct_since is not None and now >= direct_since + STEADY_S:
                print(f"{' and '.join(pair)} are direct after {max(0, direct_since - since):.1f} s")
                return
            time.sleep(ROUND_S)

    def _check_flows(self, flows: Collection[Flow], when: str) -> None:
        if not self._await_flows(flows, time.monotonic()):
            self._report_down(flows, when)

    def _await_flows(self, flows: Collection[Flow], since: float) -> bool:
        """Return whether the flows come up in time, and stay up."""
        deadline = since + bound(HEAL_S)
        while True:
            now = time.monotonic()
            up_since = self._world.traffic.get_up_since(flows)
            if (up_since or now) > deadline:
                return False
            if up_since is not None and now >= max(up_since, since) + STEADY_S:
                self.heal_s = max(self.heal_s, up_since - since)
                print(f"{len(flows)} flows are up after {max(0, up_since - since):.1f} s")
                return True
            time.sleep(ROUND_S)

    def _report_down(self, flows: Collection[Flow], when: str) -> None:
        down = _join(self._world.traffic.list_down(flows)) or "flows that came up too late"
        self._give_up(f"does not heal within {bound(HEAL_S):g} s {when}: no answer on {down}")

    def _give_up(self, *violations: str) -> None:
        self.violations += violations
        self.has_healed = False

    def _check_that_outages_are_reported(self) -> None:
        traffic = self._world.traffic
        # An instance that is off is no fault: they come and go.
        gone = {instance.name for instance in self._world.instances if not instance.is_on}
        down_before = traffic.list_down(flow for flow in traffic.flows if gone.isdisjoint((flow.source, flow.target)))
        complaints = self._collect_complaints()
        running = {name for name, computer in self._world.computers.items() if computer.is_on}
        # Nobody can report the path from a phone to its server while that is off.
        witnesses = {flow: running & {flow.source, flow.target, *flow.via} for flow in traffic.list_down(down_before)}
        unreported = [flow for flow, names in witnesses.items() if names and names.isdisjoint(complaints)]
        if unreported:
            self.violations.append(f"hides an outage: `status --check` is silent about {_join(unreported)}")

    def _collect_complaints(self) -> dict[str, str]:
        """Return what `status --check` says on each computer where it says anything."""
        results = self._world.on_each_running(lambda computer: computer.machine.run("wesher", "status", "--check"))
        complaints = {name: (result.out + result.err).strip() for name, result in results.items() if result.status != 0}
        for name, text in complaints.items():
            print(f"{name}$ wesher status --check\n{text}")
        return complaints

    def _list_wrong_names(self) -> list[str]:
        return [*filter(None, self._world.on_each(self._check_names).values()), *self._check_names_of_guests()]

    def _check_names(self, computer: Computer) -> str | None:
        """Return a violation if the computer doesn't resolve the others' names to their overlay addresses."""
        wanted = {name: address for name, address in self._world.overlay_addresses.items() if name != computer.name}
        lines = computer.machine.run("getent", "hosts", *wanted).out.splitlines()
        if [line.split()[0] for line in lines] == list(wanted.values()):
            return None
        return f"does not heal: {computer.name} resolves {', '.join(wanted)} to {lines}"

    def _check_names_of_guests(self) -> Iterator[str]:
        """Yield a violation for each name, of a node or on the Internet, that a guest doesn't resolve."""
        world = self._world
        wanted = {f"{name}.mesh": address for name, address in world.overlay_addresses.items()} | world.public_names
        for guest, device in world.guests.items():
            for name, address in wanted.items():
                if (found := look_up(device, name)) != address:
                    yield f"does not heal: {guest} resolves {name} to {found}"


def _join(flows: Iterable[Flow]) -> str:
    return ", ".join(map(str, flows))
