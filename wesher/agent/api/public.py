"""The public view: what every local user may see of `status` and `members`, and the task that keeps it in its file.

The view is an allowlist, so a new field stays private until it is added here and to the `Public` classes in
control/public_answers.py. Never add a key, an address outside the mesh or a traffic counter.

The agent reads nothing that a user has written. All that a user can do is open the file (ipc/public_file.py), and
the kernel merges any number of those events into one.
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import json
import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from wesher.agent.helper.client import HelperGone
from wesher.common.host.clock import monotonic
from wesher.common.host.syscalls import IN_OPEN, watch_file
from wesher.common.ipc.public_file import READY, STARTING, encode_view
from wesher.common.wording.faults import Fault, read_fault

_NODE_FIELDS: Final = (
    "name", "overlay_addr", "hidden", "interface", "wireguard_port", "backend", "uptime_s", "approved",
)  # fmt: skip
_MESH_FIELDS: Final = ("size", "alive", "suspect", "failed", "left", "health_score")
_SUBNET_FIELDS: Final = ("subnet", "gateway", "unhealthy", "absent_gateway")
_GATEWAY_FIELDS: Final = ("name", "unhealthy")
_ROUTE_FIELDS: Final = ("subnet", "health_check", "failing_for_s")
_COMMON_FIELDS: Final = ("name", "state", "retained", "since_s", "overlay_addr", "version", "approved")
_PEER_FIELDS: Final = (*_COMMON_FIELDS, "relay", "path", "path_reason", "last_handshake_s", "rtt_ms")
_MEMBER_FIELDS: Final = (*_COMMON_FIELDS, "subnets", "token", "last_seen_s")

_PAUSE_PER_WORK: Final = 9
"""After each update, the task pauses nine times as long as that took, so users get at most a tenth of the agent."""

_MIN_PAUSE_S: Final = 0.1
_MAX_PAUSE_S: Final = 5.0  # half of a command's timeout; an update this slow has mostly waited for the helper

log = logging.getLogger("agent")


def build_public_view(status: Mapping[str, Any], members: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the public part of the results of `build_status` and `build_members`."""
    return {
        "status": _build_public_status(status),
        "members": [_select(member, _MEMBER_FIELDS) for member in members],
    }


def _build_public_status(status: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "version": status["version"],
        "node": _select(status["node"], _NODE_FIELDS),
        "mesh": _select(status["mesh"], _MESH_FIELDS),
        "problems": [_withhold_values(problem) for problem in status["problems"]],
        "refused": [_build_public_refusal(refusal) for refusal in status["refused"]],
        "subnets": [_build_public_subnet(subnet) for subnet in status["subnets"]],
        "routes": [_select(route, _ROUTE_FIELDS) for route in status["routes"]],
        "peers": [_select(peer, _PEER_FIELDS) for peer in status["peers"]],
    }


def _build_public_refusal(refusal: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "name": refusal["name"],
        "peer_reason": _withhold_values(refusal["peer_reason"]),
        "hosts_reason": _withhold_values(refusal["hosts_reason"]),
    }


def _build_public_subnet(subnet: Mapping[str, Any]) -> dict[str, Any]:
    entry = _select(subnet, _SUBNET_FIELDS)
    entry["others"] = [_select(gateway, _GATEWAY_FIELDS) for gateway in subnet["others"]]
    return entry


def _select(entry: Mapping[str, Any], fields: Iterable[str]) -> dict[str, Any]:
    return {field: entry[field] for field in fields if field in entry}


def _withhold_values(fault: str) -> str:
    """Return the encoded `fault` if it has no values, and otherwise Fault.WITHHELD. Values may be endpoints, contacts
    or the fingerprints of keys."""
    diagnosis = read_fault(fault)
    return Fault.WITHHELD.encode() if diagnosis.values else diagnosis.fault.encode()


class PublicFile:
    """The agent's end of the public file. If that can't be created, the agent only warns, and runs without it."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._fd = -1
        self._watch_fd = -1
        self._task: asyncio.Task[None] | None = None

    def create(self) -> None:
        """Replace any stale file. Call this before entering the sandbox, which lets the agent create no file there."""
        self.remove()
        try:
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)  # while no reader's lock can keep ours out
            self._write(STARTING)
            os.fchmod(self._fd, 0o644)
            self._watch_fd = watch_file(self._path, IN_OPEN)
        except OSError as error:
            log.warning("cannot create %s: %s; `wesher status` will need root", self._path, error.strerror)
            self.remove()

    def start(self, build_view: Callable[[], Awaitable[object]]) -> None:
        if self._watch_fd >= 0:
            self._task = asyncio.create_task(self._serve(build_view))

    def remove(self) -> None:
        with suppress(OSError):
            os.unlink(self._path)

    async def _serve(self, build_view: Callable[[], Awaitable[object]]) -> None:
        """Write a fresh view whenever a user has opened the file, and pause after each.

        Any local user can trigger an update. So every exception is caught here, or a user who found a way to cause one
        could stop the agent.
        """
        try:
            self._write(READY)
            for serial in itertools.count():
                await self._wait_for_reader()
                began_at = monotonic()
                view = await build_view()
                body = json.dumps(view).encode("ascii")
                with suppress(OSError):  # the file system is full, and the reader will give up
                    self._write(encode_view(serial, body))

                # Pause in proportion to the work, so that users can't take up more than a fraction of the agent's time.
                pause_s = (monotonic() - began_at) * _PAUSE_PER_WORK
                await asyncio.sleep(min(max(pause_s, _MIN_PAUSE_S), _MAX_PAUSE_S))
        except HelperGone:
            pass  # the agent is about to exit, and logs the reason
        except Exception:
            log.exception("cannot update %s; `wesher status` needs root from now on", self._path)
            self.remove()

    async def _wait_for_reader(self) -> None:
        """Return once the file has been opened since the last call. The loop watches only while this waits."""
        loop = asyncio.get_running_loop()
        is_opened = asyncio.Event()
        loop.add_reader(self._watch_fd, is_opened.set)
        await is_opened.wait()
        loop.remove_reader(self._watch_fd)
        os.read(self._watch_fd, 4096)

    def _write(self, line: bytes) -> None:
        """Write in place. If each view were a new file, a user could fill /run by keeping the old ones open."""
        os.lseek(self._fd, 0, os.SEEK_SET)
        os.write(self._fd, line)
