"""A node whose recorder and searches are real, while its clock, its kernel and its helper are simulated."""

from __future__ import annotations

import errno
import os
from collections import Counter
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from privhelper.bounds import Address
from wesher.admin.connections import files, search
from wesher.admin.connections.identities import Identities
from wesher.admin.guests.tunnels import GuestTunnel
from wesher.common.config.settings import Settings
from wesher.common.connections.entries import DAY_S, Excerpt, SearchRecord
from wesher.common.host import clock
from wesher.common.policy.policy import Policy
from wesher.common.service.instance import Instance
from wesher.gateway.roster import Roster
from wesher.recorder import service
from wesher.recorder.counters import Flow, Scope, Stage, Tally
from wesher.recorder.service import READING_INTERVAL_S, Recorder
from wesher.warden.dumps import HostAddress

NET: Final = ip_network("10.70.0.0/16")
DB1, WEB1, WEB2, CI = NET[1], NET[2], NET[3], NET[4]
PHONE: Final = ip_address("172.27.80.2")
FIRST_DAY: Final = 20_000 * DAY_S


@dataclass
class Kernel:
    """Stands in for `Counters`. The `mark` is 0 while there is no table."""

    mark: int = 0
    is_broken: bool = False
    tallies: dict[Stage, Tally] = field(default_factory=dict)

    def read_mark(self) -> str:
        return str(self.mark or "")

    def read(self, _scope: Scope) -> dict[Stage, Tally]:
        if self.is_broken:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        self.mark += 1
        return {stage: self.get_tally(stage) for stage in Stage}

    def discard(self) -> None:
        self.tallies = {}

    def get_tally(self, stage: Stage) -> Tally:
        return self.tallies.setdefault(stage, Tally(Counter(), set()))


class Host:
    """db1. `helper_starts` is what the recorder learns from the helper's file while there are no tunnels."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.now = float(FIRST_DAY)
        self.uptime_s = 0.0
        self.settings = {"allow": "web*:5432,bob-phone:443", "overlay-net": str(NET)}
        self.names = {WEB1: "web1", WEB2: "web2", CI: "ci"}
        self.addresses: list[Address] = []
        self.roster = Roster()
        self.tunnels: dict[str, GuestTunnel] = {}
        self.kernel = Kernel()
        self.recorder: Recorder | None = None
        self.has_tunnels = False
        self.helper_starts = 0
        self.is_disk_full = False
        self.syncs = 0

        for module in (service, search):
            monkeypatch.setattr(module, "read_identities", self._read_identities)
            monkeypatch.setattr(module, "read_own_guests", lambda _: self.roster)
        monkeypatch.setattr(clock, "wall", lambda: self.now)
        monkeypatch.setattr(clock, "uptime", lambda: self.uptime_s)
        monkeypatch.setattr(os, "fsync", self._sync)
        monkeypatch.setattr(os, "fdatasync", self._sync)
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        monkeypatch.setattr(files, "locate_record", lambda _: str(directory))
        monkeypatch.setattr(service, "read_addresses", self._read_addresses)
        monkeypatch.setattr(service, "find_helper_of_service", lambda _: None)
        monkeypatch.setattr(search, "find_helper", lambda _: None)
        monkeypatch.setattr(search, "has_systemd", lambda: True)
        monkeypatch.setattr(search, "_ask_for_sync", self._answer_search)
        monkeypatch.setattr(Instance, "read_settings", lambda _: Settings().with_values(self.settings))
        monkeypatch.setattr(
            Recorder, "_read_stamp_if_offline", lambda _: None if self.has_tunnels else self.helper_starts
        )

    def _read_identities(self, _settings: Settings, roster: Roster | None) -> Identities:
        return Identities(NET, Policy.of(Settings().with_values(self.settings)), dict(self.names), roster)

    def _read_addresses(self, _routing: object) -> list[HostAddress]:
        return [HostAddress(1, address, address, address.max_prefixlen, True) for address in self.addresses]

    def _sync(self, fd: int) -> None:
        self.syncs += 1
        if self.is_disk_full and not os.path.isdir(fd):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _answer_search(self, _instance: Instance) -> bool:
        if self.recorder is None:
            return False
        self.recorder.collect()
        return self.recorder.save()

    def start_recorder(self) -> None:
        kernel: Any = self.kernel
        lister: Any = SimpleNamespace(read_tunnels=lambda: self.tunnels)
        settings = Settings().with_values(self.settings)
        self.recorder = Recorder(Instance(), settings, kernel, str(self.directory), lister)

    def stop_recorder(self) -> None:
        if self.recorder is not None:
            self.recorder.stop()
        self.recorder = None

    def kill_recorder(self) -> None:
        self.recorder = None

    def boot(self, *, with_recorder: bool = True) -> None:
        self.uptime_s = 0.0
        if with_recorder:
            self.start_recorder()
        self.helper_starts += 1
        self.has_tunnels = True

    def shut_down(self) -> None:
        self.has_tunnels = False
        self.stop_recorder()
        self.cut_power()

    def cut_power(self) -> None:
        self.recorder = None
        self.has_tunnels = False
        self.kernel = Kernel()

    def wait(self, seconds: int = READING_INTERVAL_S) -> None:
        """Let this time pass, and take a reading at its end."""
        self.now += seconds
        self.uptime_s += seconds
        if self.recorder is not None:
            self.recorder.collect()

    def connect(
        self, source: Any = WEB1, port: int = 5432, *, is_admitted: bool = True, has_data: bool = False, times: int = 1
    ) -> None:
        stages = [Stage.ATTEMPTED, Stage.ADMITTED] if is_admitted else [Stage.ATTEMPTED]
        if has_data:
            stages.append(Stage.ACTIVE)
        if self.kernel.mark:
            for stage in stages:
                self.kernel.get_tally(stage).counts[Flow(source, DB1, 6, port)] += times

    def search(self, since: float = FIRST_DAY, **question: Any) -> Excerpt:
        return search.search("wesher", SearchRecord(since=int(since), **question))

    def summarize(self, **question: Any) -> set[tuple[str, int, bool, int]]:
        """Return each connection's source, port, verdict and count."""
        connections = self.search(**question).connections
        return {
            (str(entry.source or entry.address), entry.port, entry.is_admitted, entry.count) for entry in connections
        }

    def list_reasons(self, **question: Any) -> list[str]:
        return [gap.reason for gap in self.search(**question).gaps]
