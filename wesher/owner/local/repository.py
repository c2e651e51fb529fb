"""Tell which files a commit to the mesh file's repository could replace, so that no key or release is taken from there.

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
    """Return whether a commit to the repository of the `mesh_file` could replace `path`.

    That is so if `path`, or any symbolic link on the way to it, is in a git work tree that holds the mesh file or a
    link to that. Neither file has to exist.
    """
    # `identify_file` compares directories by inode instead of by path, because a Mac ignores the case of names.
    work_trees = set()
    for deciding_directory in _list_deciding_directories(mesh_file):
        for tree in _list_work_trees(deciding_directory):
            work_trees.add(identify_file(str(tree)))

    for deciding_directory in _list_deciding_directories(path):
        for directory in (deciding_directory, *deciding_directory.parents):
            if identify_file(str(directory)) in work_trees:
                return True
    return False


def is_linked_in_repository(path: str) -> bool:
    """Return whether `path` leads through a symbolic link in any git work tree."""
    *link_holders, _ = _list_deciding_directories(path)
    return any(any(_list_work_trees(holder)) for holder in link_holders)


def _list_deciding_directories(path: str) -> Iterator[Path]:
    """Resolve `path` step by step. Yield the directory that holds each symbolic link on the way, and finally the one
    that holds the file itself.

    Whoever can write to any of these decides which file the path leads to.
    """
    reached = Path.cwd()
    remaining_parts = list(Path(path).parts)
    link_count = 0
    while remaining_parts:
        entry = Path(os.path.normpath(reached / remaining_parts.pop(0)))
        if os.path.islink(entry) and link_count < _MAX_LINKS:
            link_count += 1
            yield reached
            remaining_parts = [*entry.readlink().parts, *remaining_parts]
        else:
            reached = entry
    yield reached.parent


def _list_work_trees(directory: Path) -> Iterator[Path]:
    """Yield the root of the git work tree that contains `directory`, if any.

    If that is a submodule, whose .git is only a file, also yield the work trees around it.
    """
    for candidate in (directory, *directory.parents):
        if os.path.exists(candidate / ".git"):
            yield candidate
        if os.path.isdir(candidate / ".git"):
            return
