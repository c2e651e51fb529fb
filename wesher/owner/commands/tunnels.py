"""Which tunnels work. A node can only test its own, so a change on one is judged by asking the others too."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from wesher.common.wording.text import SHOWN_NAME, abbreviate_list
from wesher.owner import terminal
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host

RECOVERY_TIMEOUT_S: Final = 30.0
"""How long the tunnels of other nodes may take to recover from a restart of their relay."""


def list_tunnels(host: Host, kinds: str = "tunnel") -> set[str]:
    """Return the nodes that answer through their tunnels. This is a step of `wesher upgrade`, which every release has.
    Raises HostError."""
    output = host.run_ok(["wesher", "upgrade", "tunnels"], timeout_s=TEST_TIMEOUT_S).output.decode("latin-1")
    return {*re.findall(rf"(?m)^upgrade (?:{kinds}) ({SHOWN_NAME})$", output)}


@dataclass(frozen=True, slots=True)
class TunnelWatch:
    """`before` are the tunnels that worked, by the node that has tested them."""

    session: Session
    before: Mapping[str, Collection[str]]

    @classmethod
    def begin(cls, session: Session, names: Iterable[str]) -> TunnelWatch:
        names = [name for name in names if name not in session.failures]
        if not names:
            return cls(session, {})
        with terminal.step(abbreviate_list(names), "testing the tunnels"):
            found, _ = session.try_each(list_tunnels, names)
        return cls(session, {name: tunnels for name, tunnels in found.items() if tunnels})

    def await_recovery(self) -> dict[str, str]:
        """Return what each node has lost, if that doesn't come back in time."""
        if not self.before:
            return {}
        with terminal.step(abbreviate_list([*self.before]), "testing the tunnels"):
            return retry(RECOVERY_TIMEOUT_S, self._find_losses, lambda losses: not losses)

    def _find_losses(self) -> dict[str, str]:
        """No change on another node makes one leave the mesh, or has it revoked, so one that is gone is no loss."""
        found, silent = self.session.try_each(lambda host: list_tunnels(host, "tunnel|gone"), self.before)
        lost = {name: sorted({*self.before[name]} - tunnels) for name, tunnels in found.items()}
        losses = {name: f"has lost its tunnel to {abbreviate_list(peers)}" for name, peers in lost.items() if peers}
        return losses | dict.fromkeys(silent, "has stopped answering")


def quote_losses(losses: Mapping[str, str]) -> None:
    for name, loss in losses.items():
        terminal.quote(name, [loss])
