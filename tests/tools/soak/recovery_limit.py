"""The time until the mesh is correct after all events. It begins when the last machine runs again.

The terms come from the scenarios of the simulator (tests/sim/scenarios.py), which explains them. Two are new here,
because the scenario `chaos` has no lost names and addresses. In seconds, for n machines:

    START      10    Unfinished starts on a busy machine. One start takes 1.2 s of processor time
    PROBE      12    After a cut, unfinished probes may still lead to accusations
    RETRY      18    Members that are considered failed are tried again
    STREAM     10    An attempt that began during the cut must first fail
    suspicion        Accusations are refuted or confirmed
    SPREAD     30    All members learn the result
    SYNC       11    The helpers get their peers
    MOVES      31    Two nodes had the same address, and one moves
    gone             A failed machine has returned with another name. Its old name is a retained peer for RETAIN, 60 s.
                     Gossip needs 60 s and one round of probes to forget it
"""

from __future__ import annotations

from typing import Final

from tests.sim.scenarios import MESH, MOVES, PROBE, RETRY, SPREAD, STREAM, SYNC, longest_suspicion

START: Final = 10.0
RETAIN: Final = 60.0
"""The value of `--retain-failed` in this test."""


def compute_recovery_limit(machines: int) -> float:
    """Return the seconds until every device, route and hosts line is correct."""
    gone = max(RETAIN, MESH.gossip_to_the_dead + 2 * machines * MESH.probe_interval)
    seconds: float = START + PROBE + RETRY + STREAM + longest_suspicion(machines) + SPREAD + SYNC + MOVES + gone
    return seconds
