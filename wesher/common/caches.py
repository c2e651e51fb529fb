"""Caches of what is computed about each node, such as its decoded metadata.

They have room for the largest mesh. In a small one, they would therefore spend weeks filling up with nodes that have
restarted or gone, so the agent empties any cache that has outgrown its mesh.

Only the members of gossip count towards that size. The agent remembers former members for days, but never lists them in
a push/pull, and the little that it computes about them is cheap to compute again.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

if TYPE_CHECKING:
    from functools import _lru_cache_wrapper

MAX_ENTRIES: Final = 8192  # a node has 8001 members at most

MAX_ENTRIES_PER_NODE: Final = 4
"""More than a node needs at any one time, so that only changes can cause a cache to be emptied."""

_T = TypeVar("_T")

_caches: "WeakSet[_lru_cache_wrapper[Any]]" = WeakSet()


def cache_per_node(function: Callable[..., _T]) -> "_lru_cache_wrapper[_T]":
    """Wrap `function` in an LRU cache that `trim_caches` empties when it has outgrown the mesh."""
    cached = lru_cache(maxsize=MAX_ENTRIES)(function)
    _caches.add(cached)
    return cached


def trim_caches(member_count: int, *extra_caches: "_lru_cache_wrapper[Any]") -> None:
    """Empty each cache that has more entries than `member_count` members can be using. This covers the caches of
    `cache_per_node`, and any `extra_caches`."""
    for cache in (*_caches, *extra_caches):
        if cache.cache_info().currsize > MAX_ENTRIES_PER_NODE * member_count:
            cache.cache_clear()
