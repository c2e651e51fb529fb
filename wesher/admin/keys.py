"""Rotate the cluster key across the mesh, or replace it on this node alone.

A rotation has two steps: every node receives the new key, and then every node encrypts with it. We wait for all nodes
after each step. It can be interrupted and resumed on any node (agent/keys/rotation.py).
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Final

from wesher.admin.control.command_answers import Keys, ReplacedKey, Rotation, UsedKey
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.common.output.messages import CommandError
from wesher.common.waiting import FOREVER, poll
from wesher.common.wording.text import Name, abbreviate_list, format_duration
from wesher.launcher.identity.keys import read_key_file

MAX_NAMES: Final = 5  # per line

_POLL_INTERVAL_S: Final = 0.3

_MAX_ATTEMPTS: Final = 5
"""How many times to start over when another key supersedes ours. An attacker may have just injected such keys."""


class _Goal(Enum):
    """What a rotation waits for all nodes to do, in the words of its messages."""

    HAVE_KEY = "have the new key"
    USE_KEY = "use the new key"


class _KeyReplacedError(CommandError):
    """Another rotation has superseded our new key."""


def replace_key(daemon: Daemon, key_file: str) -> ReplacedKey:
    """Replace all of this node's cluster keys with the one in `key_file`. This drops root once it has read that."""
    key = read_key_file(key_file)
    drop_root(daemon)
    return daemon.post(ReplacedKey, {"cluster_key": base64.b64encode(key).decode("ascii")})


def start_rotation(daemon: Daemon, grace_s: float, *, dry_run: bool) -> Rotation:
    """Have the daemon start a rotation, or continue an unfinished one."""
    return daemon.post(Rotation, {"grace": int(grace_s), "dry_run": dry_run})


@dataclass(frozen=True, slots=True)
class KeyRotation:
    """Waits `wait_s` for each step, but not for the `skipped` nodes. `show_progress` must consume the lines it gets."""

    daemon: Daemon
    skipped: tuple[str, ...]
    wait_s: float
    show_start: Callable[[Rotation], None]
    show_progress: Callable[[Iterable[str]], None]

    def run(self, grace_s: float) -> Rotation:
        """Give all nodes a new key, and have them use it. If another key supersedes ours before that, start over.

        Raises CommandError after _MAX_ATTEMPTS, or if a node takes too long.
        """
        for attempt in range(1, _MAX_ATTEMPTS + 1):
            rotation = start_rotation(self.daemon, grace_s, dry_run=False)
            self.show_start(rotation)
            fingerprint = str(rotation.fingerprint)
            try:
                self._await(fingerprint, _Goal.HAVE_KEY)
                self._activate(fingerprint)
                break
            except _KeyReplacedError:
                if attempt == _MAX_ATTEMPTS:
                    raise
        self._await(fingerprint, _Goal.USE_KEY)
        return rotation

    def _activate(self, fingerprint: str) -> None:
        """Tell all nodes to encrypt with this key. The daemon refuses while a node that has just joined lacks it."""
        for elapsed_s in poll(FOREVER, _POLL_INTERVAL_S):
            try:
                self.daemon.post(UsedKey, {"fingerprint": fingerprint, "without": self.skipped})
                return
            except CommandError:
                if elapsed_s >= self.wait_s:
                    raise
                self._find_lagging(fingerprint, _Goal.HAVE_KEY)  # only to raise if the key is superseded

    def _await(self, fingerprint: str, goal: _Goal) -> None:
        """Show progress until the nodes have reached the `goal`. Raises CommandError if time is up first."""
        awaited_names = ""

        def follow_progress() -> Iterator[str]:
            nonlocal awaited_names
            for _ in poll(self.wait_s, _POLL_INTERVAL_S):
                total, lagging = self._find_lagging(fingerprint, goal)
                awaited_names = abbreviate_list([name for name in lagging if name.raw not in self.skipped], MAX_NAMES)
                line = f"[{total - len(lagging)}/{total}] {goal.value}"
                if not awaited_names:
                    yield line
                    return
                yield f"{line}, waiting for {awaited_names}"

        self.show_progress(follow_progress())
        if awaited_names:
            raise CommandError(
                f"not all nodes {goal.value} after {format_duration(self.wait_s)}: {awaited_names}; run the command "
                "again to continue, or skip a node with --without NAME"
            )

    def _find_lagging(self, fingerprint: str, goal: _Goal) -> tuple[int, tuple[Name, ...]]:
        """Return the size of the mesh and the nodes that haven't reached the `goal` with this key. Raises
        _KeyReplacedError if the key is superseded."""
        answer = self.daemon.get(Keys)
        for key in answer.keys:
            if key.fingerprint == fingerprint and key.state != "replaced":  # a replaced key is never used again
                lagging = key.without if goal is _Goal.HAVE_KEY else key.not_using
                return answer.size, lagging
        raise _KeyReplacedError(f"another rotation has replaced key {fingerprint}; see: sudo wesher key list")
