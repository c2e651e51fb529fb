"""Which files a commit can replace.

Being ignored or untracked is no protection, because `git pull` overwrites an ignored file without a word. This doesn't
ask git, which may be missing, or may refuse a checkout that belongs to another user.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from wesher.common.host.files import identify_file

_MAX_LINKS: Final = 40  # no system opens a path with more


def is_in_repository(path: str, mesh_file: str) -> bool:
    """Return whether `path`, or any link on the way to it, is in a git work tree that holds the `mesh_file` or a link
    to that. Neither has to exist."""
    # Inodes are compared, because a Mac ignores the case of names.
    trees = {identify_file(str(tree)) for holder in _list_holders(mesh_file) for tree in _list_work_trees(holder)}
    return any(identify_file(str(one)) in trees for holder in _list_holders(path) for one in (holder, *holder.parents))


def is_linked_in_repository(path: str) -> bool:
    """Return whether `path` leads through a symbolic link in any git work tree."""
    *holders, _ = _list_holders(path)
    return any(any(_list_work_trees(one)) for one in holders)


def _list_holders(path: str) -> Iterator[Path]:
    """Yield the real directory of each link that `path` leads through, and finally that of the file."""
    reached, rest, links = Path.cwd(), [*Path(path).parts], 0
    while rest:
        entry = Path(os.path.normpath(reached / rest.pop(0)))
        if os.path.islink(entry) and (links := links + 1) <= _MAX_LINKS:
            yield reached
            rest[:0] = entry.readlink().parts
        else:
            reached = entry
    yield reached.parent


def _list_work_trees(directory: Path) -> Iterator[Path]:
    """Yield the nearest work tree and, if that is a submodule, whose .git is only a file, those around it."""
    for one in (directory, *directory.parents):
        if os.path.exists(one / ".git"):
            yield one
        if os.path.isdir(one / ".git"):
            return
