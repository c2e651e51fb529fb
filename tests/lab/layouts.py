"""Both layouts with the same methods. So one test can check the same behaviour in both."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from tests.lab.mesh import has_nothing_left, has_only_a_bare_link, start
from tests.lab.split_layout import start_split


class Running(Protocol):
    """The processes of a node's wesher: helper, agent and wireguard-go. They are one command, or a service each."""

    @property
    def pid(self) -> int:
        """Host pid of the warden, the main process."""

    @property
    def agent_pid(self) -> int:
        """Host pid of the unprivileged agent."""

    @property
    def wireguard_pid(self) -> int:
        """Host pid of wireguard-go."""

    def signal(self, number: int) -> None:
        """Send a signal to the helper, which gets the signals of a stop."""

    def kill(self) -> None:
        """Kill all processes with SIGKILL."""

    def wait(self, timeout: float) -> int:
        """Wait until all has ended, and return the exit status."""

    def alive(self) -> bool:
        """Return whether helper and agent run."""

    def stderr_text(self) -> str:
        """Return what helper and agent have written to their standard error."""


@dataclass(frozen=True)
class Layout:
    """One layout. `start` takes a node and the launcher's options. Without `--join`, the node joins no other node."""

    name: str
    start: Callable[..., Running]
    leaves_no_trace: Callable[..., bool]
    """Tell whether the node is as before the start. In the split layout, the administrator's link stays, without key
    and peers."""


LAUNCHED = Layout("launched", start, has_nothing_left)
SPLIT = Layout("split", start_split, has_only_a_bare_link)
LAYOUTS: Mapping[str, Layout] = {layout.name: layout for layout in (LAUNCHED, SPLIT)}
