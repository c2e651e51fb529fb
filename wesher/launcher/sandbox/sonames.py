"""Find libraries by their sonames, without a search.

The bindings of libseccomp and landlock call ctypes.util.find_library, which would run ldconfig and gcc as root, or fail
if a systemd unit forbids other programs. The dynamic linker needs no search.
"""

from __future__ import annotations

import ctypes.util
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_SONAMES: Final = {"c": "libc.so.6", "seccomp": "libseccomp.so.2"}


@contextmanager
def skip_library_search() -> Iterator[None]:
    """Make find_library answer from a table, without starting a program. There must be only one thread."""
    search = ctypes.util.find_library
    ctypes.util.find_library = _SONAMES.get  # type: ignore[assignment]
    try:
        yield
    finally:
        ctypes.util.find_library = search
