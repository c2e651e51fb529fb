"""Wait for a condition, and fail after a time limit.

A limit such as "within 2 s" is a claim about a quiet machine. Therefore the needed time is measured and printed. A busy
machine gets more time: WESHER_TEST_PATIENCE multiplies all limits. dist/test.sh sets it.
"""

import os
import subprocess
import time
from collections.abc import Callable

INTERVAL = 0.02
LATENESS = 0.05
"""The share of the time that has passed, by which a poll may be late."""
PATIENCE = "WESHER_TEST_PATIENCE"
"""The environment variable with the factor for all limits. Without it, the factor is 3 if CI=true, and 1 elsewhere."""
GUEST_PATIENCE = 40
"""The factor in a QEMU guest. Without hardware acceleration, everything takes 12 to 16 times as long, and on a busy
machine more than twice that."""
GUEST_INTERVAL = 0.3
"""The shortest pause between polls in a QEMU guest, where polling would otherwise keep a whole CPU busy."""

NOT_YET = (OSError, ValueError, LookupError, AssertionError, subprocess.SubprocessError)
"""Exceptions that mean "not yet", because the tested program is still starting. All others are mistakes, and end the
wait."""


def bound(within: float) -> float:
    """Return the time limit on this machine, in seconds. `within` is the limit on a quiet machine."""
    if "WESHER_INSIDE_GUEST" in os.environ:
        return within * GUEST_PATIENCE
    return within * float(os.environ.get(PATIENCE) or (3 if os.environ.get("CI") == "true" else 1))


def until(condition: Callable[[], object], within: float, what: str, interval: float = INTERVAL) -> float:
    """Poll until `condition()` is true, and return the seconds that this took. `interval` is the first pause between
    polls. The pauses grow with the time that has passed, because each poll can start programs.

    Raise AssertionError if it takes longer than `within` seconds on a quiet machine.
    """
    start = time.monotonic()
    limit = bound(within)
    if "WESHER_INSIDE_GUEST" in os.environ:
        interval = max(interval, GUEST_INTERVAL)

    while True:
        try:
            value = condition()
        except NOT_YET as error:
            value = error
            done = False
        else:
            done = bool(value)

        seconds = time.monotonic() - start
        if done:
            print(f"{what}: {seconds:.2f} s (bound {limit:g} s)", flush=True)
            return seconds
        if seconds > limit:
            raise AssertionError(f"not within {limit:g} s: {what}; last value: {value!r}")
        time.sleep(max(interval, seconds * LATENESS))
