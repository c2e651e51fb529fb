"""Debian's serf: an application with memberlist that was not made for these tests.

It announces the delegate versions 2 to 5. wesher and the Go peer announce none, so memberlist does not let them into
one cluster. A node that announces serf's versions can join serf's cluster.
"""

from __future__ import annotations

import base64
import json
import subprocess
from collections.abc import Sequence
from typing import Any

from tests.interop.complaints import complaints, has_written
from tests.interop.watched_program import LivePeers, WatchedProgram
from tests.lab import until
from tests.lab.mesh import CLUSTER_KEY

VSN = bytes((1, 5, 2, 2, 5, 5))
"""The versions that serf announces: first memberlist's, and then its own. These are 2 to 5, and it speaks 5."""

UP = "Serf agent running!"


class Serf:
    """A serf agent, which runs after the constructor. If it does not start, raise AssertionError with its log.

    Its own commands reach it at the next port of the same address.
    """

    def __init__(
        self,
        name: str,
        address: str,
        port: int,
        *,
        key: bytes = CLUSTER_KEY,
        profile: str = "local",
        join: Sequence[str] = (),
        tags: dict[str, str] | None = None,
    ) -> None:
        self.name = name
        self.address = address
        self.port = port
        self._rpc = f"{address}:{port + 1}"
        self.log: list[str] = []
        """The lines that it has written. serf writes its log to the standard output."""

        argv = ["serf", "agent", f"-node={name}", f"-bind={address}:{port}", f"-rpc-addr={self._rpc}"]
        argv += [f"-encrypt={base64.b64encode(key).decode()}", f"-profile={profile}", "-log-level=debug"]
        argv += [f"-join={endpoint}" for endpoint in join]
        argv += [f"-tag={tag}={value}" for tag, value in (tags or {}).items()]

        self._watched = WatchedProgram(argv, None, self.log.append)
        try:
            until(lambda: self.has_written(UP) or not self._watched.alive(), 20, f"serf {name} is up")
            assert self.has_written(UP), f"serf did not start: {self.last_words()}"
        except BaseException:
            self.close()
            raise

    @property
    def endpoint(self) -> str:
        """The address at which others reach it: "address:port"."""
        return f"{self.address}:{self.port}"

    def has_written(self, pattern: str) -> bool:
        """Return whether a line of its log matches the pattern."""
        return has_written(self.name, self.log, pattern)

    def complaints(self, *allowed: str) -> list[str]:
        """Return the complaints in its log, see complaints.py."""
        return complaints(self.log, self.name, allowed)

    def members(self) -> dict[str, dict[str, Any]]:
        """Return all members that it knows, by name. A member has "addr" ("address:port"), "tags" and "status".

        The status is alive, failed or left.
        """
        done = self.command("members", "-format=json")
        assert done.returncode == 0, done.stdout + done.stderr
        return {member["name"]: member for member in json.loads(done.stdout)["members"]}

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run one of serf's subcommands for this agent."""
        command, *arguments = words
        argv = ["serf", command, f"-rpc-addr={self._rpc}", *arguments]
        return subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)

    def join(self, endpoint: str) -> bool:
        """Join the cluster through a contact, and return whether that worked."""
        return self.command("join", endpoint).returncode == 0

    def leave(self) -> None:
        """Leave the cluster, and end."""
        self.command("leave")
        self._watched.wait(20)

    def kill(self) -> None:
        """Kill the process, as in a power failure."""
        self._watched.kill()

    def signal(self, number: int) -> None:
        """Send a signal to the process."""
        self._watched.signal(number)

    def close(self) -> None:
        """End the process. Its log stays."""
        self._watched.close()
        self.log += self._watched.log  # the message of a failed start
        self._watched.log.clear()

    def last_words(self, lines: int = 30) -> str:
        """Return the end of its log, to explain a failed test."""
        return "\n".join([*self.log[-lines:], self._watched.last_words(lines)])


class Serfs(LivePeers[Serf]):
    """All serf agents of a test."""

    def __init__(self) -> None:
        super().__init__("serf", Serf)
