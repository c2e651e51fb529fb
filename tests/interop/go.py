"""A live node of Go's memberlist (`gopeer/`). A test gives it commands, and reads its events and its log.

Unless a test says otherwise, the node has the settings and the metadata of a Go wesher.
"""

from __future__ import annotations

import base64
import itertools
import json
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Any, Self

from nacl.public import PrivateKey

from tests.interop import build
from tests.interop.complaints import complaints
from tests.interop.watched_program import LivePeers, WatchedProgram
from tests.lab import Node, bound, until
from tests.lab.mesh import CLUSTER_KEY
from wesher.warden.addressing import derive

GOSSIP_PORT = 7946
OVERLAY_NET = ip_network("10.0.0.0/8")  # the default of wesher and of the Go wesher

Event = dict[str, Any]
Setting = float | int | bool | str

JOINED = "0"
"""The number of the answer to the join with which a peer starts."""

IN_SECONDS = frozenset(
    "probe_interval probe_timeout gossip_interval gossip_to_the_dead push_pull_interval "
    "tcp_timeout dead_reclaim slow_start".split()
)
"""Settings that the program reads as a duration."""

QUICK: dict[str, Setting] = {
    "probe_interval": 0.5,
    "probe_timeout": 0.2,
    "gossip_interval": 0.05,
    "push_pull_interval": 3.0,
    "suspicion_mult": 2,
    "gossip_to_the_dead": 5.0,
    "tcp_timeout": 3.0,
}
"""The timings of a WAN node, ten times as fast. They are for tests that have to wait for it."""


@dataclass(frozen=True)
class WesherMeta:
    """The metadata of a Go wesher: overlay address, WireGuard public key in base64, and gob shape "master" or
    "v026"."""

    overlay: str
    public_key: str
    shape: str = "master"

    @classmethod
    def of(cls, name: str, shape: str = "master") -> Self:
        """Return metadata with a new key, and with the address that follows from the name."""
        key = base64.b64encode(bytes(PrivateKey.generate().public_key)).decode()
        return cls(str(derive(OVERLAY_NET, name.encode(), 0)), key, shape)

    @property
    def read(self) -> Event:
        """This metadata as Go reads it and reports it in events: `event["read"][shape] == meta.read`."""
        return {"overlay": self.overlay + ("/32" if self.shape == "v026" else ""), "key": self.public_key}


class GoPeer:
    """A Go peer, which runs after the constructor. If it does not start, raise AssertionError with its log.

    allow: patterns of lines in this peer's log that are no complaints, see complaints.py.
    settings: further flags of the program, with `_` instead of `-`. Durations are in seconds.
    """

    def __init__(
        self,
        name: str,
        address: str,
        port: int = GOSSIP_PORT,
        *,
        node: Node | None = None,
        key: bytes = CLUSTER_KEY,
        meta: WesherMeta | bytes | None = None,
        join: Sequence[str] = (),
        preset: str = "wan",
        allow: Sequence[str] = (),
        **settings: Setting,
    ) -> None:
        self.name = name
        self.address = address
        self.meta = WesherMeta.of(name) if meta is None else meta
        self.events: list[Event] = []
        self._has_new_event = threading.Condition()
        self._numbers = itertools.count(1)
        self._allow = tuple(allow)

        flags = {"name": name, "bind": address, "port": port, "key": base64.b64encode(key).decode()}
        if join:
            flags["join"] = ",".join(join)
        argv = [str(build.gopeer()), f"-preset={preset}"]
        argv += [f"-{flag}={value}" for flag, value in (flags | _announced(self.meta)).items()]
        argv += [f"-{setting.replace('_', '-')}={_flag(setting, value)}" for setting, value in settings.items()]

        self._watched = WatchedProgram(argv, node, self._on_line)
        try:
            ready = self.await_event("ready", 20)
        except BaseException:
            self.close()
            raise
        self.port: int = ready["port"]

    @property
    def endpoint(self) -> str:
        """The address at which others reach it: "address:port"."""
        return f"{self.address}:{self.port}"

    @property
    def log(self) -> list[str]:
        """The lines of memberlist's own log."""
        return self._watched.log

    def complaints(self, *allowed: str) -> list[str]:
        """Return the complaints in its log. Lines that match a pattern in `allowed` do not count, see complaints.py."""
        return complaints(self.log, self.name, (*self._allow, *allowed))

    # --- its events

    def mark(self) -> int:
        """Return the present position in the events, for `since`."""
        return len(self.events)

    def seen(self, kind: str, *, since: int = 0, **fields: object) -> list[Event]:
        """Return the events of this kind with these fields, from the position `since` on."""
        return [
            event
            for event in self.events[since:]
            if event["event"] == kind and all(event.get(field) == value for field, value in fields.items())
        ]

    def await_event(self, kind: str, within: float = 10, *, since: int = 0, **fields: object) -> Event:
        """Wait for an event of this kind with these fields, and return it."""
        what = f"{self.name} tells of {kind} {fields or ''}"

        def has_event_or_ended() -> bool:
            return bool(self.seen(kind, since=since, **fields)) or not self._watched.alive()

        until(has_event_or_ended, within, what)
        if not self._watched.alive():
            self._watched.wait(5)  # then all that it has written is read
        found = self.seen(kind, since=since, **fields)
        assert found, f"{what}, but it ended: {self._watched.last_words(20)}"
        return found[0]

    def members(self) -> dict[str, Event]:
        """Return all members that this peer considers alive or suspect, and itself, by name."""
        return {member["name"]: member for member in self.ask("members")["members"]}

    def local(self) -> Event:
        """Return the peer's own entry, with the metadata that it announces."""
        found: Event = self.ask("local")["member"]
        return found

    def health(self) -> int:
        """Return its health score. The best one is 0."""
        score: int = self.ask("health")["score"]
        return score

    # --- its commands

    def ask(self, *words: str, within: float = 15) -> Event:
        """Give a command (gopeer/commands.go), and return the answer. The caller has to look for an "error" in it."""
        return self.answer(self.begin(*words), within)

    def begin(self, *words: str) -> str:
        """Give a command without waiting for the answer. Return its number for `answer`."""
        number = str(next(self._numbers))
        self._watched.write_line(" ".join((number, *words)))
        return number

    def answer(self, number: str, within: float = 15) -> Event:
        """Return the answer to the command with this number. Raise AssertionError if there is none."""
        until_end = 0.5  # seconds; there is no event for the end of the process

        def answered() -> bool:
            return bool(self.seen("done", id=number))

        with self._has_new_event:
            patience = bound(within)
            while not self._has_new_event.wait_for(answered, until_end) and self._watched.alive() and patience > 0:
                patience -= until_end
        assert answered(), f"{self.name} does not answer command {number}: {self.last_words()}"
        return self.seen("done", id=number)[0]

    def join(self, *endpoints: str) -> int:
        """Join the cluster through these contacts. Return the number of completed exchanges."""
        count: int = self.ask("join", ",".join(endpoints), within=40)["count"]
        return count

    def announce(self, meta: WesherMeta | bytes) -> None:
        """Announce other metadata."""
        self.meta = meta
        if isinstance(meta, bytes):
            self.ask("meta", meta.hex())
        else:
            self.ask("announce", meta.overlay, meta.public_key, meta.shape)

    def leave(self, timeout: float = 10) -> None:
        """Leave as a Go wesher does: inform the others for at most `timeout` seconds, and end."""
        self.ask("leave", str(timeout), within=timeout + 5)
        self.quit()

    def quit(self) -> None:
        """End without a message to the others."""
        self.ask("shutdown")
        self.begin("quit")
        self._watched.wait(10)

    def kill(self) -> None:
        """Kill the process, as in a power failure."""
        self._watched.kill()

    def signal(self, number: int) -> None:
        """Send a signal to the process."""
        self._watched.signal(number)

    def alive(self) -> bool:
        """Return whether the process runs."""
        return self._watched.alive()

    def close(self) -> None:
        """End the process. Its events and its log stay."""
        self._watched.close()

    def last_words(self, lines: int = 30) -> str:
        """Return the end of its log, to explain a failed test."""
        return self._watched.last_words(lines)

    def _on_line(self, line: str) -> None:
        with self._has_new_event:
            self.events.append(json.loads(line))
            self._has_new_event.notify_all()


class GoPeers(LivePeers[GoPeer]):
    """All Go peers of a test."""

    def __init__(self) -> None:
        super().__init__("Go", GoPeer)


def decode(meta: bytes) -> dict[str, Event]:
    """Return what Go reads in metadata: for each of "master" and "v026" the overlay address and the key, or an
    error."""
    watched: list[str] = []
    process = WatchedProgram([str(build.gopeer()), f"-decode={meta.hex()}"], None, watched.append)
    try:
        process.wait(10)
    finally:
        process.close()
    read: dict[str, Event] = json.loads(watched[0])["read"]
    return read


def _announced(meta: WesherMeta | bytes) -> dict[str, str]:
    if isinstance(meta, bytes):
        return {"meta": meta.hex()}
    return {"overlay": meta.overlay, "pubkey": meta.public_key, "meta-shape": meta.shape}


def _flag(setting: str, value: Setting) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value}s" if setting in IN_SECONDS else str(value)
