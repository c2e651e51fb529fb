"""The checks of what the helper would make: WireGuard, its port, its interface and its addresses. If a
check raises an error, `run_check` makes it a finding."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from typing import Final

from privhelper.addressing import MAX_ATTEMPT, derive
from privhelper.policy import Pinned
from wesher.check.finding import CheckOutput, ok, warning
from wesher.check.planned_start import Component, PlannedStart
from wesher.launcher.preflight import Preflight, make_no_wireguard_error, predict_kernel_wireguard
from wesher.launcher.privileges.credentials import Credentials
from wesher.launcher.processes.spawn import LaunchError
from wesher.launcher.wireguard import wireguard_go
from wesher.launcher.wireguard import wireguard_link as links
from wesher.text import escape_name

_KERNEL_WIREGUARD_UNKNOWN: Final = (
    "this check cannot see whether the kernel has WireGuard, because the kernel's modules are hidden here"
)


def check_backend(start: PlannedStart) -> CheckOutput:
    """Report which WireGuard would be used, the kernel's or wireguard-go."""
    if Component.HELPER in start.components:
        yield from _check_helper_backend(start)
        return
    kind = start.values["wireguard"]
    in_kernel = kind != "userspace" and predict_kernel_wireguard()
    if in_kernel:
        yield ok("the kernel's")
        return
    if in_kernel is None:
        yield warning(_KERNEL_WIREGUARD_UNKNOWN)
    elif kind == "kernel":
        raise make_no_wireguard_error(kind)
    if kind != "kernel":
        yield from _check_userspace(start)


def _check_helper_backend(start: PlannedStart) -> CheckOutput:
    with closing(Preflight(start.pinned)) as preflight:
        found = preflight.predict_helper_link_kind(start.values["wireguard"])
    if found is None:
        yield warning(_KERNEL_WIREGUARD_UNKNOWN)
    elif found == "tun":
        yield ok(f"wireguard-go, which runs for interface {start.pinned.interface}")
    else:
        yield ok("the kernel's")


def _check_userspace(start: PlannedStart) -> CheckOutput:
    program = wireguard_go.find_program_without_loading_tun()
    if os.geteuid() != 0 and not start.is_root_assumed:
        wireguard_go.check_uapi_directory(Credentials(os.getuid(), os.getgid()))
    yield ok(f"wireguard-go {wireguard_go.read_version(program)}, in userspace")


def check_port(start: PlannedStart) -> CheckOutput:
    """Check that WireGuard's port is free."""
    with closing(Preflight(start.pinned)) as preflight:
        try:
            preflight.check_port()
        except LaunchError:
            if Component.HELPER in start.components and (preflight.is_helper_link() or _has_port(start.pinned)):
                yield ok(f"in use, probably by the helper of interface {start.pinned.interface}")
                return
            with suppress(LaunchError):  # the check of the interface reports this
                if start.is_running is False and _has_stale_link(start):
                    yield ok(f"{start.pinned.wireguard_port} is in use by the interface that will be replaced")
                    return
            raise
        else:
            yield ok(f"{start.pinned.wireguard_port} is free, UDP")


def _has_port(pinned: Pinned) -> bool:
    """Return whether the wireguard-go of the next helper has the port. It keeps the port of the last one."""
    try:
        with links.connect_uapi(pinned.interface) as uapi:
            return links.read_userspace_device(uapi, pinned)[0] == pinned.wireguard_port
    except OSError:
        return False


def check_interface(start: PlannedStart) -> CheckOutput:
    """Check that the interface name is free, or that an earlier run left the interface."""
    name = start.pinned.interface
    if Component.HELPER in start.components and (description := _describe_helper_link(start)):
        yield ok(description)
    elif start.is_running:
        yield ok(f"{name} is not checked, because wesher runs")
    elif not _has_stale_link(start):
        yield ok(f"{name} is free")
    elif start.is_running is None:
        yield warning(f"{name} belongs to wesher, which may be running; use sudo to be sure")
    else:
        yield ok(f"{name} is left from an earlier run, and will be replaced")


def _describe_helper_link(start: PlannedStart) -> str:
    """Return what a separate helper would do with an existing link. Empty if it would do the same as the launcher."""
    name = start.pinned.interface
    with closing(Preflight(start.pinned)) as preflight:
        if preflight.is_helper_link():
            return f"{name} belongs to a helper, and will be used again"
        try:
            is_userspace = preflight.predict_helper_link_kind(start.values["wireguard"]) == "tun"
        except LaunchError:
            return ""
    return f"{name} belongs to wireguard-go, and will be used" if is_userspace else ""


def _has_stale_link(start: PlannedStart) -> bool:
    """Return whether an earlier run left the link. Raises LaunchError if the link belongs to another program."""
    in_kernel = bool(start.values["wireguard"] != "userspace" and predict_kernel_wireguard())
    with closing(Preflight(start.pinned)) as preflight:
        return preflight.has_stale_link(in_kernel=in_kernel)


def check_overlay(start: PlannedStart) -> CheckOutput:
    """Report this node's overlay address, and conflicts between the overlay net and this host's networks."""
    pinned = start.pinned
    with closing(Preflight(pinned)) as preflight:
        overlap = preflight.check_overlay()
    claim = start.known_state.get_local_node(pinned.node_name)
    attempt = claim.attempt if claim is not None and claim.attempt <= MAX_ATTEMPT else 0
    address = pinned.address or derive(pinned.overlay_net, pinned.node_name.encode("ascii"), attempt)
    yield ok(f"{escape_name(pinned.node_name)} is {address} in {pinned.overlay_net}")
    if overlap is not None:
        yield warning(overlap)
