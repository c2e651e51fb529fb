"""Measure the cost of a call: its highest memory use, and the lines of wesher's Python code that it runs.

Lines are the same on every machine and in every run, and seconds are not. C code is not counted. But its work is
limited by the memory, and the seconds are printed.
"""

import gc
import sys
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import wesher

_OURS = str(Path(wesher.__file__).parent)


def measure_memory(call: Callable[[], object]) -> int:
    """Return the highest number of bytes that `call` uses, its result included."""
    gc.collect()
    tracemalloc.start()
    try:
        result = call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
        del result


def count_lines(call: Callable[[], object]) -> int:
    """Return the number of lines that `call` runs."""
    lines = 0

    def in_frame(frame: FrameType, event: str, arg: Any) -> Any:
        nonlocal lines
        lines += event == "line"
        return in_frame

    def entering(frame: FrameType, event: str, arg: Any) -> Any:
        return in_frame if frame.f_code.co_filename.startswith(_OURS) else None

    before = sys.gettrace()
    sys.settrace(entering)
    try:
        call()
    finally:
        sys.settrace(before)
    return lines


def report(name: str, size: int, call: Callable[[], object], memory: int, lines: int) -> None:
    """Print the cost of an input. The seconds depend on the machine."""
    start = time.perf_counter()
    call()
    seconds = time.perf_counter() - start
    print(f"{name}: {size} bytes cost {memory / 2**20:.2f} MiB, {lines} lines, {seconds * 1000:.1f} ms")
