"""Measuring work in a way that gives the same result on every machine, however busy it is."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any


@dataclass
class Steps:
    count: int = 0

    def trace(self, *_: object) -> Any:
        self.count += 1
        return self.trace


@contextmanager
def counting_steps() -> Iterator[Steps]:
    """Count the lines, calls and returns that this thread runs during the block."""
    steps = Steps()
    former = sys.gettrace()
    gc.disable()  # a collection would add the steps of finalizers, and of Hypothesis's callback
    sys.settrace(steps.trace)
    try:
        yield steps
    finally:
        sys.settrace(former)
        gc.enable()
