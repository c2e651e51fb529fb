"""Checks on this host: privileges, users, the sandbox, directories, keys, the hosts file and the systemd unit."""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Collection, Sequence
from dataclasses import replace

from privhelper.hosts import MAX_FILE, parse_names
from privhelper.sandbox import NET_ADMIN, NoSandbox
from wesher.admin.readiness.start import (
    START_FAILURES,
    CheckOutput,
    Component,
    PlannedStart,
    rate_failure,
)
from wesher.common.config.options import SANDBOX_OFF
from wesher.common.config.start_options import StartOptions
from wesher.common.findings import ok, problem, warning
from wesher.common.host.users import has_capability
from wesher.common.service.systemd import Service, describe_misplaced_settings, find_read_only_obstacle
from wesher.common.state.cluster_keys import ClusterKeys, apply_configured_key
from wesher.common.state.saved_state import MAX_STATE_FILE_BYTES, SavedState
from wesher.common.wording.advice import get_setup
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import abbreviate_list, escape_name
from wesher.launcher.directories import (
    HostsFileUnavailable,
    check_installation_readable,
    hand_over_keys,
    hand_over_runtime,
    hand_over_state,
    has_permission,
    list_path_prefixes,
    open_hosts_file,
)
from wesher.launcher.identity.keys import locate_node_key, read_node_key
from wesher.launcher.plan import find_key_file
from wesher.launcher.sandbox.prepare import (
    check_kernel_support,
    list_missing_features,
)
from wesher.warden.options import Pinned
from wesher.warden.rules import HostsVerdict, add_suffix, judge_name


def check_environment(start: PlannedStart) -> CheckOutput:
    for remark in start.environment_warnings:
        yield warning(remark)


def check_privileges(start: PlannedStart) -> CheckOutput:
    """Check that this user has the privileges that the start needs."""
    uid = os.geteuid()
    is_separate_helper = Component.HELPER in start.components  # otherwise, the launcher is being checked
    if start.is_root_assumed:  # this user isn't root, and lacks CAP_NET_ADMIN
        yield warning(
            f"uid {uid} cannot start wesher without CAP_NET_ADMIN; this checks a start by root, so use sudo to see "
            "everything"
        )
    elif is_separate_helper and not has_capability(NET_ADMIN):  # root, but with that capability removed
        yield problem(str(Fault.NEEDS_NET_ADMIN()))
    elif uid == 0:
        yield ok("root; wesher drops this privilege after starting")
    elif is_separate_helper:
        yield ok(f"CAP_NET_ADMIN as uid {uid}")
    else:  # the launcher has the capability, but without root, it starts agent and helper under its own user
        yield ok(f"CAP_NET_ADMIN as uid {uid}; both processes will run as this user")


def check_daemon(start: PlannedStart) -> CheckOutput:
    """Report whether wesher is already running on this interface."""
    path = start.options.control_socket
    interface = start.config.interface
    if start.is_running:
        yield ok(f"wesher is running on interface {interface} ({path} answers); stop it before starting another")
    elif start.is_running is None:
        yield warning(f"uid {os.geteuid()} cannot access {path}, so wesher may be running; use sudo to be sure")
    else:
        yield ok(f"wesher is not running on interface {interface}")


def check_users(start: PlannedStart) -> CheckOutput:
    """Report the uids of agent and helper, or raise the error from looking them up."""
    if isinstance(start.users, START_FAILURES):
        raise start.users
    agent, helper = start.users
    if start.components == Component.AGENT:
        yield ok(f"the agent is uid {agent.uid}")
    else:
        yield ok(f"the agent is uid {agent.uid}, the helper {helper.uid}")


def check_installation(start: PlannedStart) -> CheckOutput:
    """Check that both users can run this installation of wesher."""
    if isinstance(start.users, START_FAILURES):
        return
    agent, helper = start.users
    users = (agent, agent) if start.config.has_separate_helper else (agent, helper)
    check_installation_readable(sys.executable, users)
    yield ok(f"these users can run {sys.executable}")


def check_sandbox(start: PlannedStart) -> CheckOutput:
    """Check that the kernel supports the chosen sandbox mode, and report the features that it lacks."""
    mode = start.config.sandbox
    if mode == SANDBOX_OFF:
        yield warning("off: neither seccomp nor landlock will restrict the processes")
        return
    try:
        check_kernel_support(mode)
    except NoSandbox as refused:
        yield problem(str(refused))
        return

    missing_features = list_missing_features()
    if missing_features:
        yield ok(f"{mode}, without {', '.join(missing_features)}")
    else:
        yield ok(f"{mode}, fully supported by this kernel")


def check_helper_socket(start: PlannedStart) -> CheckOutput:
    """Check the helper's socket without connecting, because a waiting helper would take us for its agent."""
    path = start.options.helper_socket
    if path is None or isinstance(start.users, START_FAILURES):
        return
    agent, _ = start.users

    if path == start.options.listen and not os.path.exists(path):
        yield ok(f"{path} will be created by the helper")
        return
    try:
        info = os.stat(path)
    except OSError as missing:
        yield problem(f"no helper answers on {path}: {missing.strerror}; start wesher-privhelper, or correct the path")
        return

    # Connecting takes search permission (x) on every parent directory, and write permission (w) on the socket.
    parents = list_path_prefixes(path)[:-1]
    denied = [parent for parent in parents if not has_permission(os.stat(parent), agent, stat.S_IXOTH)]
    if not stat.S_ISSOCK(info.st_mode):
        yield problem(f"{path} is not a socket; use the path of wesher-privhelper --listen")
    elif denied:
        yield problem(f"uid {agent.uid} cannot reach {path}: no permission for {denied[0]}; choose another --listen")
    elif not has_permission(info, agent, stat.S_IWOTH):
        yield problem(
            f"uid {agent.uid} may not connect to {path}, which belongs to uid {info.st_uid} (mode "
            f"{stat.S_IMODE(info.st_mode):o}); start wesher-privhelper with --agent-uid {agent.uid}"
        )
    else:
        yield ok(f"uid {agent.uid} may connect to {path}; whether a helper answers is not tested")


def check_state_directory(start: PlannedStart) -> CheckOutput:
    """Check that the agent can use the state directory, or that it can be created."""
    if isinstance(start.users, START_FAILURES):
        return
    path = start.options.state_dir
    agent, _ = start.users
    exists = hand_over_state(path, start.config.state_file, agent, dry_run=True)
    yield ok(f"{path} can be used" if exists else f"{path} will be created")


def check_runtime_directory(start: PlannedStart) -> CheckOutput:
    """Check that the agent can create its control socket in the runtime directory."""
    if isinstance(start.users, START_FAILURES):
        return
    path = start.options.runtime_dir
    agent, _ = start.users
    # A dry run changes nothing. It raises LaunchError as a start would, and returns whether the directory exists.
    exists = hand_over_runtime(path, agent, dry_run=True)

    if _is_directory_in_the_way(start.options.control_socket):
        yield problem(f"cannot create the control socket in {path}: {os.strerror(errno.EISDIR)}")
    elif exists and _is_read_only(path):
        yield problem(f"cannot create the control socket in {path}: {os.strerror(errno.EROFS)}")
    elif exists:
        yield ok(f"{path} can be used")
    else:
        yield ok(f"{path} will be created")


def check_node_key(start: PlannedStart) -> CheckOutput:
    """Check that the helper can use the node key, or that it can be created. Only a mesh with an owner has one."""
    if isinstance(start.users, START_FAILURES) or not start.pinned.owners:
        return
    _, helper = start.users
    directory = start.options.key_dir
    path = locate_node_key(directory, start.pinned.interface)
    if hand_over_keys(directory, helper, dry_run=True) and read_node_key(path, helper) is not None:
        yield ok(f"{path} can be used")
    else:
        yield ok(f"{path} will be created, and an owner must approve it")


def check_state_file(start: PlannedStart) -> CheckOutput:
    """Report whether the state file can be used, and which node it came from. Raises one of START_FAILURES if a start
    would fail to read it."""
    if isinstance(start.saved_state, START_FAILURES):
        raise start.saved_state
    path = start.config.state_file
    saved = start.saved_state

    yield from _check_state_replacement(path, saved, is_init=start.config.init)
    if saved.nodes or saved.cluster_key is not None:
        yield ok(f"{path}: {_describe_saved_state(saved)}")

    if saved.local_node is not None and not start.config.has_separate_helper:
        saved_name = saved.local_node.node_name
        if saved_name != start.pinned.node_name:
            yield warning(
                f"{path} is from node {escape_name(saved_name)}, but this node is "
                f"{escape_name(start.pinned.node_name)}; its address will change, and others may see both names for a "
                "while"
            )

    yield from _check_state_writable(start)


def _check_state_replacement(path: str, saved: SavedState, *, is_init: bool) -> CheckOutput:
    """Report if a start would not simply carry on with the state file: because the file is too large, has a flaw or is
    missing, or because --init is set."""
    size = _read_size(path)
    exists = size is not None
    if size is not None and size > MAX_STATE_FILE_BYTES:
        text = f"{path} is larger than 16 MiB, so wesher will not write a new one; move it away"
        yield problem(text) if is_init else warning(text)
    elif is_init:
        copy_note = f"; wesher will keep a copy of {path}" if exists else ""
        yield ok(f"a new mesh, because --init is set{copy_note}")
    elif saved.remark is not None:
        copy_note = "; wesher will keep a copy of the file" if exists else ""
        yield warning(f"{path}: {saved.remark}{copy_note}")
    elif not exists:
        yield ok(f"{path} does not exist yet")


def _read_size(path: str) -> int | None:
    """Return the size in bytes of whatever is at `path`, or None if nothing is."""
    try:
        return os.lstat(path).st_size
    except OSError:
        return None


def _describe_saved_state(saved: SavedState) -> str:
    """Return a phrase such as `the state of web1: the cluster key, 2 nodes (db1, db2)`."""
    subject = "the state"
    if saved.local_node is not None:
        subject += f" of {escape_name(saved.local_node.node_name)}"
    key = "the cluster key" if saved.cluster_key is not None else "no cluster key"

    names = [escape_name(node.name) for node in saved.nodes]
    nodes = "1 node" if len(names) == 1 else f"{len(names)} nodes"
    if names:
        nodes += f" ({abbreviate_list(names)})"
    return f"{subject}: {key}, {nodes}"


def _check_state_writable(start: PlannedStart) -> CheckOutput:
    """Report if the state file can't be written. That is only an error if a newly generated key would be lost."""
    directory = start.options.state_dir
    new_file = f"{start.config.state_file}.new"
    if os.path.isdir(directory) and _is_read_only(directory):
        reason = f"{directory} is read-only"
        fix = "make it writable"
    elif _is_directory_in_the_way(new_file):
        reason = f"{new_file} is a directory"
        fix = "remove it"
    else:
        return

    if start.given_key is None and start.saved_keys is None:
        yield problem(f"{reason}, so a new cluster key would be lost; {fix}, or supply a key")
    else:
        yield warning(f"{reason}, so known nodes will not be saved; {fix}")


def _is_read_only(path: str) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _is_directory_in_the_way(path: str) -> bool:
    """Return whether `path` is a real directory. A new file or socket can replace anything else, even a symbolic link
    to a directory."""
    return os.path.isdir(path) and not os.path.islink(path)


def check_cluster_key(start: PlannedStart) -> CheckOutput:
    """Report where the cluster key comes from, and warn if it is missing, exposed, or differs from the saved one.
    Raises one of START_FAILURES if the key in the options can't be read."""
    for remark in start.key_warnings:
        yield warning(remark)
    if isinstance(start.given_key, START_FAILURES):
        raise start.given_key

    saved_keys = start.saved_keys
    if start.given_key is not None:
        yield ok(f"given {_describe_key_source(start.options)}")
        if saved_keys is not None:
            yield from _compare_with_saved_keys(saved_keys, start.given_key)
    elif saved_keys is not None:
        yield ok("from the state file")
    elif isinstance(start.saved_state, START_FAILURES):
        return  # the state file may have a key, and its own check reports that it can't be read
    elif start.config.join:
        yield warning("no key is set or saved, but joining needs the mesh's key; pass --cluster-key-file")
    else:
        yield ok("no key is set or saved, so wesher will generate one")


def _compare_with_saved_keys(keys: ClusterKeys, key: bytes) -> CheckOutput:
    """Report if a start would ignore the configured `key`, or replace the saved `keys` with it."""
    _, remark = apply_configured_key(keys, key)
    if remark is not None:
        yield ok(f"the given key {remark}; update your configuration (wesher key show{get_setup().interface_option})")
    elif key not in keys.raw_keys:
        yield warning(
            "the state file has a different key, which wesher will back up; this node will not join nodes that use "
            "that key"
        )


def _describe_key_source(options: StartOptions) -> str:
    """Return where the key was set. A memfd means an option or variable, because cli/main.py moves that key there."""
    path = find_key_file(options)
    if path is None or path.startswith("/proc/self/fd/"):
        return "as an option or variable"
    if options.cluster_key_file is not None:
        return f"in {path}"
    return f"as a credential, {path}"


def check_hosts_file(start: PlannedStart) -> CheckOutput:
    """Check the hosts file, and whether the names of this node and the saved nodes can be written to it."""
    pinned = start.pinned
    if not pinned.etc_hosts:
        yield ok("not managed, because --no-etc-hosts is set")
        return

    try:
        fd = open_hosts_file(pinned.hosts_file)
    except HostsFileUnavailable as failure:
        text = rate_failure(str(failure), failure, start).text
        yield warning(text)
        return
    try:
        content = os.pread(fd, MAX_FILE + 1, 0)
    finally:
        os.close(fd)

    if len(content) > MAX_FILE:
        yield warning(f"{pinned.hosts_file} is larger than {MAX_FILE} bytes, so node names will not be written")
        return
    yield ok(f"{pinned.hosts_file} can be written")
    yield from _check_own_name(pinned, ip_as_name=start.options.ip_as_name)
    yield from _check_saved_names(pinned, start.known_names, parse_names(content))


def _check_own_name(pinned: Pinned, *, ip_as_name: bool) -> CheckOutput:
    """Warn if nodes with the same --hosts-suffix would refuse this node's name, unless --ip-as-name asked for it."""
    refusal = _explain_refusal(pinned.node_name, pinned, "", ())
    if refusal and not ip_as_name:
        yield warning(f"other nodes will not write this node's name, {refusal}; rename this host")


def _check_saved_names(pinned: Pinned, names: Sequence[str], taken: Collection[str]) -> CheckOutput:
    """Warn about those `names` of other nodes that can't go into the hosts file, which already has the `taken` ones."""
    refusals = []
    for name in names:
        if name == pinned.node_name:
            continue
        refusal = _explain_refusal(name, pinned, pinned.node_name, taken)
        if refusal:
            refusals.append(refusal)
    if refusals:
        yield warning(f"names of saved nodes that will not be written: {abbreviate_list(refusals)}")


def _explain_refusal(name: str, pinned: Pinned, own_name: str, taken: Collection[str]) -> str:
    """Return `name` and why it can't go into the hosts file, or "" if it can."""
    verdict = judge_name(replace(pinned, node_name=own_name), name)
    if verdict is HostsVerdict.ACCEPTED and add_suffix(pinned, name).lower() in taken:
        verdict = HostsVerdict.TAKEN
    if verdict is HostsVerdict.ACCEPTED:
        return ""
    fault = Fault[f"HOSTS_{verdict.name}"]
    return f"{escape_name(name)}: {fault.cause}"


def check_service(service: Service, hosts_file: str) -> CheckOutput:
    """Warn if a unit needs a daemon-reload or has a setting that belongs in the file, and report a hosts file or a
    disk that would keep the helper from starting."""
    yield from map(warning, describe_misplaced_settings(service))
    agent_unit = service.settings
    helper_unit = service.helper
    for unit in (agent_unit, helper_unit):
        if unit and unit["NeedDaemonReload"]:
            yield warning(
                f"{unit['Id']} has changed since systemd loaded it, and this check uses the loaded version; "
                "to load the new one: sudo systemctl daemon-reload"
            )

    # systemd passes the hosts file to the helper as standard input. The unit's property only says "file", without a
    # path, so assume that the path is `hosts_file`.
    if helper_unit and helper_unit["StandardInput"] == "file":
        reason = _find_open_error(hosts_file)
        if reason is not None:
            yield problem(
                f"{hosts_file} cannot be opened ({reason}), so systemd cannot pass it to the helper, which would never "
                "start; make it writable, or use the drop-in no-hosts-file.conf"
            )
            return  # the check below could report the same file again

    obstacle = find_read_only_obstacle(service)
    if obstacle:
        yield problem(str(obstacle))


def _find_open_error(path: str) -> str | None:
    """Return why systemd couldn't open `path` for reading and writing. Return None if it could, if it would create the
    missing file, or if perhaps only this user lacks permission."""
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOCTTY))
    except OSError as failure:
        if failure.errno == errno.ENOENT:
            return None
        if failure.errno == errno.EACCES and os.geteuid() != 0:
            return None  # systemd is root, unlike the user of this check
        return failure.strerror
    return None
