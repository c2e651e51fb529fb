"""Count the objects that a simulated process keeps alive, and name the attribute that holds each of them."""

from __future__ import annotations

import gc
from collections import Counter, deque
from collections.abc import Mapping
from enum import Enum
from types import CodeType, FunctionType, ModuleType
from typing import Final
from weakref import WeakSet

_SHARED: Final = (type, ModuleType, CodeType, Enum, WeakSet)
"""All simulated processes share these, and they lead to objects of the others."""


def count_references(roots: Mapping[str, object]) -> Counter[str]:
    """Return how many references hang on each attribute, such as `Prober.round_trips`. An object counts for the last
    attribute of a mutable class on the shortest path to it, or else for its root. The simulator's objects end a path.
    """
    counts = Counter[str]()
    seen = set(map(id, roots.values()))
    queue = deque((root, name) for name, root in roots.items() if _is_ours(root))
    while queue:
        parent, holder = queue.popleft()
        for attribute, child in _list_children(parent):
            counts[attribute or holder] += 1
            if id(child) not in seen and _is_ours(child):
                seen.add(id(child))
                queue.append((child, attribute or holder))
    return counts


def _list_children(parent: object) -> list[tuple[str, object]]:
    """Return each child with its attribute, or with "" if `parent` is a container or an immutable value."""
    if isinstance(parent, FunctionType):  # without its globals
        return [("", cell) for cell in parent.__closure__ or ()]
    if isinstance(parent, dict):  # the collector skips keys that are strings
        return [("", part) for item in parent.items() for part in item]
    kind = type(parent)
    is_mutable = kind.__setattr__ is object.__setattr__ and not isinstance(parent, tuple)
    if is_mutable and _is_from(parent, "wesher.", "privhelper."):
        names = [*getattr(kind, "__slots__", ()), *getattr(parent, "__dict__", ())]
        return [(f"{kind.__name__}.{name}", getattr(parent, name, None)) for name in names]
    return [("", child) for child in gc.get_referents(parent)]


def _is_ours(value: object) -> bool:
    return not isinstance(value, _SHARED) and not _is_from(value, "tests.", "unittest.", "logging")


def _is_from(value: object, *packages: str) -> bool:
    return type(value).__module__.startswith(packages)
