"""The files of an installation outside the release's own directory.

A package owns these files, and has a marker that says so. Otherwise the installer copies them, and records what it has
created so that an upgrade or an uninstall removes exactly that.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from wesher.common.host.files import prepare_file, read_text, sync_directory
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError

CURRENT: Final = f"{ROOT}/current"
COMMANDS: Final = {
    f"/usr/bin/{name}": f"{CURRENT}/bin/{name}" for name in ("wesher", "wesher-owner", "wesher-privhelper")
}
"""Links and their targets. They aren't in /usr/local/bin, because RHEL's sudo doesn't search there."""

RELEASE_NAME: Final = r"[0-9]+\.[0-9]+\.[0-9a-z]+-[0-9]+"
"""VERSION-N, as a regular expression."""

_RECORD: Final = f"{ROOT}/installed"
_PACKAGE_MARKER: Final = f"{ROOT}/package"
LOCK_FILE: Final = "/run/wesher-install.lock"


def get_package_format() -> str:
    """Return `deb` or `rpm`, or "" if no package manager owns the installation."""
    return read_text(_PACKAGE_MARKER).strip()


@contextmanager
def lock() -> Iterator[None]:
    """Keep other installers out. The file is private, or any user could hold the lock. Raises UserError."""
    with open(os.open(LOCK_FILE, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UserError("wesher is already being installed or removed; wait for that to finish") from None
        yield


@contextmanager
def prepare_switch(release: str, *, is_trial: bool = False) -> Iterator[Callable[[], None]]:
    """Write the release's files under temporary names, and yield a function that makes it the installed version.

    Only the preparation needs free space, so a full disk leaves the previous version as it was. Raises OSError.

    If wesher is installed as a package, nothing is written unless `is_trial`. A trial replaces the package's files
    until `return_files_to_package` is called.
    """
    if get_package_format() and not is_trial:
        yield lambda: None  # the package manager has done it all
        return

    system = Path(release, "system")
    sources = {f"/{path.relative_to(system)}": str(path) for path in system.rglob("*") if path.is_file()}
    if get_package_format():  # a trial needs no documents, and the package manager may be set to leave them out
        sources = {path: source for path, source in sources.items() if not path.startswith("/usr/share/")}
    links = {**COMMANDS, CURRENT: os.path.basename(release)}  # each symbolic link, and its target
    files = {*sources, *links}

    parents = {str(parent) for path in files for parent in Path(path).parents}
    directories = parents - files  # a link may be a parent too, but is not a directory to create
    new_directories = sorted(path for path in directories if not os.path.exists(path))
    recorded_paths = set(read_text(_RECORD).splitlines())  # those that earlier installations have created
    record_text = "".join(f"{path}\n" for path in sorted({*recorded_paths, *files, *new_directories}))

    with ExitStack() as stack:
        stack.callback(_remove, new_directories)  # on exit, remove those that have stayed empty
        for directory in new_directories:
            os.mkdir(directory)

        # Preparing a file yields the function that renames it into place.
        renames = [stack.enter_context(prepare_file(_RECORD, record_text))]
        for path, source in sources.items():
            renames.append(stack.enter_context(prepare_file(path, read_text(source))))
        for path, target in links.items():
            renames.append(stack.enter_context(_prepare_link(path, target)))

        def switch() -> None:
            for rename in renames:
                rename()
            for directory in {os.path.dirname(path) for path in files}:
                sync_directory(directory)
            _remove(recorded_paths - files - directories)

        yield switch


@contextmanager
def _prepare_link(path: str, target: str) -> Iterator[Callable[[], None]]:
    """Create a symbolic link under a temporary name, and yield a function that renames it to `path`."""
    temporary = f"{path}.new"
    _remove([temporary])
    os.symlink(target, temporary)
    try:
        yield lambda: os.rename(temporary, path)
    finally:
        _remove([temporary])


def return_files_to_package() -> None:
    """If a package owns the installation, forget which of its files a trial has replaced."""
    if get_package_format():
        _remove([_RECORD])


def list_system_files() -> list[str]:
    """Return the commands and the units."""
    return [*COMMANDS, *map(str, Path("/usr/lib/systemd/system").glob("wesher*"))]


def remove_old_releases() -> None:
    """Delete every version but the installed one, unless a process still runs from it."""
    python_mappings = ""
    for maps in Path("/proc").glob("[0-9]*/maps"):
        with suppress(OSError):
            lines = read_text(str(maps)).splitlines()
            python_mappings += "".join(line for line in lines if "/bin/python" in line)

    for release in _list_releases():
        if os.path.samefile(release, CURRENT):
            continue
        is_running = f"{os.path.realpath(release)}/" in python_mappings
        if not is_running:
            delete_release(release)


def remove_files(kept: Iterable[str]) -> None:
    """Delete everything that the installer has created, except the paths in `kept`."""
    _remove(set(read_text(_RECORD).splitlines()) - set(kept))
    for release in _list_releases():
        delete_release(release)
    _remove([_RECORD, ROOT])


def _list_releases() -> list[str]:
    """Return the directories named VERSION-N. Anything else in /opt/wesher may be the operator's."""
    return [f"{ROOT}/{name}" for name in os.listdir(ROOT) if re.fullmatch(RELEASE_NAME, name)]


def delete_release(release: str) -> None:
    _remove([f"{release}/build-id"])  # first, so that a half-deleted directory is never taken for a complete one
    with suppress(FileNotFoundError):
        shutil.rmtree(release)


def _remove(paths: Iterable[str]) -> None:
    """Delete files and empty directories, deepest first."""
    for path in sorted(paths, reverse=True):
        if os.path.isdir(path) and not os.path.islink(path):
            with suppress(OSError):
                os.rmdir(path)
        elif os.path.lexists(path):
            os.unlink(path)
