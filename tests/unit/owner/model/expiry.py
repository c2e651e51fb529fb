"""Access that expires. Time only passes between commands, and in whole days. This shares no code with wesher."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from tests.unit.owner.model.meaning import Tables, list_devices

FIRST_DAY: Final = datetime(2030, 1, 1, tzinfo=UTC)
DAY_S: Final = 86400
NEVER: Final = math.inf


@dataclass(frozen=True)
class SetExpiry:
    """Have a guest expire this many `days` after the first day, or never."""

    name: str
    days: int | None

    def apply(self, file: Tables) -> None:
        if self.name in file:
            file[self.name].pop("expires", None)
            if self.days is not None:
                file[self.name]["expires"] = FIRST_DAY + timedelta(days=self.days)


def read_expiries(file: Tables) -> dict[str, float]:
    """Return when the access of each of the file's guests ends, by its key."""
    expiries = {}
    for device in list_devices(file):
        section = file[device.name]
        expiries[device.key] = section["expires"].timestamp() if "expires" in section else NEVER
    return expiries


def list_expired(expiries: dict[str, float], now: float) -> set[str]:
    return {key for key, end in expiries.items() if end <= now}


def list_outlasting(expiries: dict[str, float], limits: dict[str, float]) -> set[str]:
    """Return the keys whose access ends later than their limit, if they have one."""
    return {key for key, end in expiries.items() if end > limits.get(key, NEVER)}
