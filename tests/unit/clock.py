"""Virtual time for the commands' waits."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from wesher.common import waiting


@dataclass
class Clock:
    """A stand-in for the module `time`, which only moves when somebody sleeps."""

    now_s: float = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


def use_virtual_time(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(waiting, "time", clock)
    return clock
