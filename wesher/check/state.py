"""The checks of directories, state file, node key and cluster key. If a check raises an error, `run_check`
makes it a finding."""

from __future__ import annotations

import errno
import os
from collections.abc import Mapping
from typing import Any

from wesher.check.finding import CheckOutput, error, ok, warning
from wesher.check.planned_start import START_FAILURES, PlannedStart
from wesher.faults import get_interface_option
from wesher.launcher.files.directories import hand_over_keys, hand_over_runtime, hand_over_state
from wesher.launcher.files.node_key import locate_node_key, read_node_key
from wesher.launcher.plan import find_key_file, locate_control_socket
from wesher.mesh.cluster_keys import ClusterKeys, apply_configured_key
from wesher.mesh.saved_state import MAX_STATE_FILE_BYTES, SavedState
from wesher.options import KEY_DIR_OPTION
from wesher.text import abbreviate_list, escape_name


def check_state_directory(start: PlannedStart) -> CheckOutput:
    """Check that the agent can use the state directory, or that it can be made."""
    if isinstance(start.users, START_FAILURES):
        return
    path = start.values["state-dir"]
    is_there = hand_over_state(path, start.config.state_file, start.users[0], dry_run=True)
    yield ok(f"{path} can be used" if is_there else f"{path} will be made")


def check_runtime_directory(start: PlannedStart) -> CheckOutput:
    """Check that the agent can use the runtime directory, or that it can be made."""
    if isinstance(start.users, START_FAILURES):
        return
    path = start.values["runtime-dir"]
    is_there = hand_over_runtime(path, start.users[0], dry_run=True)
    if _is_directory(locate_control_socket(start.values)):
        yield error(f"control socket in {path} cannot be made: {os.strerror(errno.EISDIR)}")
    elif is_there and os.statvfs(path).f_flag & os.ST_RDONLY:
        yield error(f"control socket in {path} cannot be made: {os.strerror(errno.EROFS)}")
    else:
        yield ok(f"{path} can be used" if is_there else f"{path} will be made")


def check_node_key(start: PlannedStart) -> CheckOutput:
    """Check that the helper can use the node key, or that it can be made. Only a mesh with an owner has one."""
    if isinstance(start.users, START_FAILURES) or not start.pinned.owners:
        return
    directory, helper = start.values[KEY_DIR_OPTION.name], start.users[1]
    path = locate_node_key(directory, start.pinned.interface)
    if hand_over_keys(directory, helper, dry_run=True) and read_node_key(path, helper) is not None:
        yield ok(f"{path} can be used")
    else:
        yield ok(f"{path} will be made, and an owner must approve it")


def check_state_file(start: PlannedStart) -> CheckOutput:
    """Report whether the state file can be used, and from which node it is."""
    if isinstance(start.saved_state, START_FAILURES):
        raise start.saved_state
    path, saved = start.config.state_file, start.saved_state
    size = _size(path)
    if size is not None and size > MAX_STATE_FILE_BYTES:
        level = error if start.config.init else warning
        yield level(f"{path} is larger than 16 MiB, so wesher will not write a new one; move it away")
    elif start.config.init:
        copy_note = f"; wesher will keep a copy of {path}" if size is not None else ""
        yield ok(f"a new cluster, because --init is given{copy_note}")
    elif saved.remark is not None:
        copy_note = "; wesher will keep a copy of the file" if size is not None else ""
        yield warning(f"{path}: {saved.remark}{copy_note}")
    elif size is None:
        yield ok(f"{path} does not exist yet")
    if saved.nodes or saved.cluster_key is not None:
        yield ok(f"{path}: {_contents(saved)}")
    if (
        saved.local_node is not None
        and saved.local_node.node_name != start.pinned.node_name
        and not start.config.has_separate_helper
    ):
        yield warning(
            f"{path} is from node {escape_name(saved.local_node.node_name)}, but this node is "
            f"{escape_name(start.pinned.node_name)}; its address will change, and others may see both names for a while"
        )
    yield from _check_writable(start)


def _size(path: str) -> int | None:
    """Return the size in bytes of the file at `path`, whatever its type. Return None if there is none."""
    try:
        return os.lstat(path).st_size
    except OSError:
        return None


def _contents(saved: SavedState) -> str:
    key = "the cluster key" if saved.cluster_key is not None else "no cluster key"
    owner = "" if saved.local_node is None else f" of {escape_name(saved.local_node.node_name)}"
    names = f" ({abbreviate_list([escape_name(node.name) for node in saved.nodes])})" if saved.nodes else ""
    return f"the state{owner}: {key}, {len(saved.nodes)} members{names}"


def _check_writable(start: PlannedStart) -> CheckOutput:
    directory, new_file = start.values["state-dir"], f"{start.config.state_file}.new"
    if os.path.isdir(directory) and os.statvfs(directory).f_flag & os.ST_RDONLY:
        reason, remedy = f"{directory} is read-only", "make it writable"
    elif _is_directory(new_file):
        reason, remedy = f"{new_file} is a directory", "remove it"
    else:
        return
    if start.given_key is None and start.saved_keys is None:
        yield error(f"{reason}, so a new cluster key would be lost; {remedy}, or give a key")
    else:
        yield warning(f"{reason}, so members will not be saved; {remedy}")


def _is_directory(path: str) -> bool:
    """Return whether a directory is in the way of a new file or socket. A file of any other type would be replaced."""
    return os.path.isdir(path) and not os.path.islink(path)


def check_cluster_key(start: PlannedStart) -> CheckOutput:
    """Report where the cluster key comes from."""
    for remark in start.key_warnings:
        yield warning(remark)
    if isinstance(start.given_key, START_FAILURES):
        raise start.given_key
    ring = start.saved_keys
    if start.given_key is not None:
        yield ok(f"given {_describe_key_source(start.values)}")
        if ring is not None:
            yield from _compare_with_saved_keys(ring, start.given_key)
    elif ring is not None:
        yield ok("from the state file")
    elif isinstance(start.saved_state, START_FAILURES):
        return
    elif start.config.join:
        yield warning("no key is given or saved, but joining needs the key of the mesh; give --cluster-key-file")
    else:
        yield ok("no key is given or saved, so wesher will make a new one")


def _compare_with_saved_keys(keys: ClusterKeys, key: bytes) -> CheckOutput:
    """Report if a start would ignore the given `key`, or would replace the saved `keys` by it."""
    _, remark = apply_configured_key(keys, key)
    if remark is not None:
        yield ok(f"the given key {remark}; give the newer one (wesher key show{get_interface_option()})")
    elif key not in keys.raw_keys:
        yield warning(
            "the state file has another key, and wesher will keep a copy of it; members with that key will not be "
            "joined"
        )


def _describe_key_source(values: Mapping[str, Any]) -> str:
    """Return where the key was given. The path of a file in memory means an option or a variable, because
    cli/hidden_key.py moves their keys to such a file."""
    path = find_key_file(values)
    if path is None or path.startswith("/proc/self/fd/"):
        return "as an option or variable"
    return f"in {path}" if values["cluster-key-file"] is not None else f"as a credential, {path}"
