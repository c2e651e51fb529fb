"""What the systemd units do around the daemon: block addresses, restore names, apply changed settings, and clean up.

The first three run at every boot, so this module must stay cheap to import.
"""

from __future__ import annotations

import os
import re
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from glob import glob
from typing import Any, Final

from privhelper.hosts import make_banner
from wesher.common.config.options import NODE_NAME_OPTION, OPTIONS_BY_NAME, contains_overlay_net
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions, build_pinned
from wesher.common.host.files import identify_file, umask
from wesher.common.host.programs import run_program
from wesher.common.output import messages
from wesher.common.service.running_helper import (
    ConfiguredSettings,
    find_helper,
    find_helper_of_service,
    list_former_interfaces,
    list_hosts_files,
)
from wesher.common.service.systemd import (
    IGNORE_DEPENDENCIES,
    NoUnit,
    Service,
    describe_misplaced_settings,
    find_read_only_obstacle,
    read_command,
    read_properties,
    read_service,
    systemctl,
)
from wesher.common.wording.faults import Fault
from wesher.launcher.directories import remove_names
from wesher.launcher.firewall.removal import remove_firewall
from wesher.launcher.helper.arguments import HelperArguments, parse_arguments
from wesher.launcher.names.held_names import restore_names
from wesher.launcher.names.removals import count_removal
from wesher.launcher.routing.blocking import block_at_boot, find_former_interface
from wesher.launcher.routing.overlaps import SubnetSettings
from wesher.launcher.routing.unblocking import unblock_as_root
from wesher.launcher.wireguard.backend import are_modules_removed, try_kernel_wireguard
from wesher.warden.options import AcceptedSubnet, Pinned

_UNIT_DIRECTORIES: Final = (
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)

_QUIET_S: Final = 0.5
_MAX_RESTORATIONS: Final = 20  # within the unit's timeout

_HOSTS_LINK: Final = "/etc/systemd/system/basic.target.wants/wesher-hosts.service"
"""Not in sysinit.target.wants, because the start of any service would then run it again."""


def block_known_addresses() -> None:
    """Block the addresses of known nodes and the accepted subnets, using the settings in the environment.

    An invalid setting counts as unset. It will keep wesher from starting, so the addresses need blocking all the more.
    """
    settings = Settings(os.environ)
    defaults = StartOptions.from_values({})
    explicit_net = _parse_if_valid("overlay-net", settings.get_explicit("overlay-net"))
    is_net_known = explicit_net is not None
    net = explicit_net or defaults.overlay_net
    key_dir = settings.parse_if_valid("key-dir") or defaults.key_dir
    interface = settings.parse_if_valid("interface") or defaults.interface

    routes = _parse_valid_routes(settings.get_text("accept-routes"))

    # If the interface has been renamed in the settings, the addresses may still be recorded under its former name.
    recorded_interface = find_former_interface(key_dir, interface) or interface
    pinned = replace(
        build_pinned(node_name="", options=defaults),
        overlay_net=net,
        interface=recorded_interface,
        accept_routes=tuple(route for route in routes if not contains_overlay_net(route.network, net)),
        inside=tuple(SubnetSettings.from_settings(settings).inside),
    )
    _block_addresses(pinned, key_dir, is_net_known=is_net_known)


def _parse_valid_routes(accept_routes: str) -> list[AcceptedSubnet]:
    """Parse the entries of --accept-routes one by one, so that an invalid one doesn't spoil the rest."""
    routes: list[AcceptedSubnet] = []
    for text in accept_routes.split(","):
        routes += _parse_if_valid("accept-routes", text) or ()
    return routes


def refresh_helper(unit: str, report: Callable[[str], None]) -> None:
    """Bring the helper of the agent's `unit` in line with the settings, and `report` what changes. Raises UserError.

    A helper that isn't running is prepared for its start, and restarted if it has failed. A running helper is restarted
    if its settings have changed or its key was deleted. In both cases, the files and blocking routes of a renamed
    interface move to the new name.
    """
    try:
        service = read_service(unit)
        for warning in describe_misplaced_settings(service):
            messages.warn(warning)
        if service.helper is None:
            return
        arguments, environment = read_command(service.helper)
    except NoUnit as error:
        messages.warn(f"the helper keeps its current settings: {error}")
        return

    helper_unit = service.helper["Id"].removesuffix(".service")
    running = find_helper_of_service(helper_unit)
    if running is not None and _has_agent_crashed(service):
        # Keep the running helper's node name, even if the host name has changed. A configured name takes precedence.
        environment = {"WESHER_NODE_NAME": running.settings.get("node-name", "")} | environment
    _update_recorded_name(service.options)
    wanted = parse_arguments(arguments, environment)

    if running is None:
        _prepare_helper_start(helper_unit, wanted, service, report)
        has_failed = service.helper["SubState"] == "auto-restart" and service.helper["Result"] != "success"
        if has_failed:
            _run_job("restart", helper_unit)
    elif not _is_current(running.settings, wanted):
        report(f"restarting {helper_unit}, because its settings have changed")
        _apply_new_settings(helper_unit, running.settings["interface"], wanted, service, report)

    _remove_abandoned_names(wanted.pinned)  # from hosts files that the helper no longer manages
    _block_at_every_boot(helper_unit)  # have every boot block the mesh's addresses, and restore their names


def _has_agent_crashed(agent: Service) -> bool:
    """Return whether systemd is restarting the agent after a crash."""
    return bool(agent.settings["NRestarts"])


def _prepare_helper_start(
    helper_unit: str, wanted: HelperArguments, agent: Service, report: Callable[[str], None]
) -> None:
    """Get ready for a helper that isn't running: finish a rename of its interface, and make sure that it has WireGuard.
    Raises UserError if that fails, or if a read-only file system would keep it from starting."""
    # Fail here instead of letting the helper fail. On a slow host, each of its retries would restart the agent before
    # that has had time to fail, and the boot would never finish.
    obstacle = find_read_only_obstacle(agent)
    if obstacle:
        raise messages.UserError(str(obstacle))

    former = find_former_interface(wanted.key_dir, wanted.pinned.interface)
    if former and find_helper(former) is None:
        _migrate_interface_state(former, wanted, agent, report)
    _provide_wireguard(helper_unit, wanted)


def _apply_new_settings(
    helper_unit: str, running_interface: str, wanted: HelperArguments, agent: Service, report: Callable[[str], None]
) -> None:
    """Restart a running helper. If its interface has a new name, stop it instead, move its state to that name, and
    restart any wireguard-go. Raises UserError."""
    if running_interface == wanted.pinned.interface:
        systemctl(IGNORE_DEPENDENCIES, "try-restart", helper_unit)
    else:
        systemctl(IGNORE_DEPENDENCIES, "stop", helper_unit)
        _migrate_interface_state(running_interface, wanted, agent, report)
        systemctl(IGNORE_DEPENDENCIES, "try-restart", _name_wireguard_go_unit(helper_unit))


def restore_held_names(report: Callable[[str], None]) -> None:
    """Put the names of every mesh that is blocked at boot back into its hosts file, unless a helper is watching it.

    systemd misses changes to the file while this runs, so this repeats for as long as another program keeps removing
    the names, up to _MAX_RESTORATIONS times.
    """
    for _ in range(_MAX_RESTORATIONS):
        if not _restore_held_names_once(report):
            return
        time.sleep(_QUIET_S)


def _restore_held_names_once(report: Callable[[str], None]) -> bool:
    """Restore the names of each mesh whose hosts file no helper is watching, and return whether any were missing."""
    has_restored = False
    for symlink in _list_blocking_links():  # one for each mesh that is blocked at boot
        blocking_unit = os.path.basename(symlink).removesuffix(".service")  # such as wesher-block@lab
        helper_unit = blocking_unit.replace("-block", "-privhelper", 1)
        if _is_watching_hosts_file(helper_unit):
            continue

        try:
            arguments, environment = read_command(read_properties(helper_unit))
            wanted = parse_arguments(arguments, environment)
            if not wanted.pinned.etc_hosts:
                continue
            were_names_missing = restore_names(wanted.pinned, wanted.key_dir)
            if were_names_missing:
                report(f"restored the nodes' names in {wanted.pinned.hosts_file}")
                count_removal(wanted.pinned.interface)  # repeated removals are diagnosed as a fault
                has_restored = True
        except (FileNotFoundError, SystemExit):  # nothing was recorded, or `parse_arguments` has printed an error
            continue
        except (OSError, NoUnit) as error:
            messages.warn(f"cannot restore the names of {helper_unit}: {error}")
    return has_restored


def _is_watching_hosts_file(helper_unit: str) -> bool:
    """Return whether the helper is running, and its hosts file hasn't been replaced since it started."""
    running = find_helper_of_service(helper_unit)
    if running is None:
        return False
    paths = list_hosts_files(running.settings["interface"])
    watched_id = running.settings["hosts-file-id"]
    return any(identify_file(path) == watched_id for path in paths)


def stop_blocking_at_boot(helper_unit: str) -> None:
    """Undo `_block_at_every_boot`, and make sure that no names are being restored any more. Raises UserError."""
    with suppress(FileNotFoundError):
        os.unlink(_locate_blocking_link(helper_unit))

    units = [os.path.basename(_HOSTS_LINK)]
    is_last_mesh = not _list_blocking_links()
    if is_last_mesh:
        with suppress(FileNotFoundError):
            os.unlink(_HOSTS_LINK)
        with suppress(OSError):  # other units may use it too
            os.rmdir(os.path.dirname(_HOSTS_LINK))
        units.append("wesher-hosts.path")
    run_program("systemctl", "stop", *units)
    # The helper's exit changes the hosts file, so the unit may have been running. A stopped oneshot counts as failed.
    run_program("systemctl", "reset-failed", *units)


def _block_at_every_boot(helper_unit: str) -> None:
    """Have the addresses blocked and the names restored at boot until `wesher leave`, even if the service is disabled,
    because the names stay in the hosts file. A read-only /etc is no reason not to start."""
    if "-privhelper" not in helper_unit:
        return
    for link in (_locate_blocking_link(helper_unit), _HOSTS_LINK):
        link_unit(link)


def link_unit(link: str) -> None:
    """Create a `link` in a target's .wants directory to the unit of that name, if it is installed and /etc writable."""
    # An instance such as wesher-block@lab.service has no file of its own, only its template.
    unit_file_name = re.sub("@.*", "@.service", os.path.basename(link))
    candidates = [f"{directory}/{unit_file_name}" for directory in _UNIT_DIRECTORIES]
    unit_files = [path for path in candidates if os.path.exists(path)]
    if unit_files:
        with suppress(OSError), umask(0o022):
            os.makedirs(os.path.dirname(link), mode=0o755, exist_ok=True)
            os.symlink(unit_files[0], link)


def _locate_blocking_link(helper_unit: str) -> str:
    """Return the link by which every boot runs the blocking unit of a helper such as wesher-privhelper@lab."""
    blocking_unit = helper_unit.replace("-privhelper", "-block", 1)
    return f"/etc/systemd/system/sysinit.target.wants/{blocking_unit}.service"


def _list_blocking_links() -> list[str]:
    return sorted(glob(_locate_blocking_link("wesher-privhelper*")))


def _remove_abandoned_names(pinned: Pinned) -> None:
    """Remove the names from the hosts files that the helper no longer manages. Nothing would release them there."""
    paths = [*list_hosts_files(pinned.interface), OPTIONS_BY_NAME["hosts-file"].default]
    for path in dict.fromkeys(paths):
        is_managed = pinned.etc_hosts and os.path.realpath(path) == os.path.realpath(pinned.hosts_file)
        if is_managed:
            continue
        try:
            remove_names(path, make_banner(pinned.interface))
        except OSError as error:
            messages.warn(f"cannot remove the nodes' names from {path}: {error.strerror}; delete those lines")


def remove_abandoned_tunnels(helper_unit: str, report: Callable[[str], None]) -> None:
    """Remove the tunnels that a helper has left for a successor that won't come. Raises UserError."""
    from wesher.launcher.wireguard.link_setup import disconnect_link  # noqa: PLC0415 - slow

    for interface in list_former_interfaces(helper_unit.removesuffix(".service")):
        try:
            if disconnect_link(interface):
                report(f"removed the tunnels of {interface}, because their access rules end with {helper_unit}")
        except OSError as error:
            raise messages.UserError(
                f"the tunnels of {interface} stay up without access rules: {error.strerror}; "
                f"run: sudo ip link del dev {interface}"
            ) from None


def keep_guard(helper_unit: str) -> None:
    """See to it that the guard outlasts the unit, whose helper has exited. Raises UserError."""
    from wesher.launcher.firewall.tables import restore_lasting_copy  # noqa: PLC0415 - no boot needs it

    for interface in list_former_interfaces(helper_unit.removesuffix(".service")):
        owned_table = ConfiguredSettings(interface).recall("firewall-table")
        try:
            if owned_table:
                restore_lasting_copy(interface, owned_table)
        except OSError as error:
            raise messages.UserError(str(Fault.GUARD_REFUSED(reason=error.strerror))) from None


def _update_recorded_name(settings: Settings) -> None:
    """Tell the helper, which can't read the state file, whether the node has been approved and under which name."""
    owners = settings.parse_if_valid("owner")
    net = settings.parse_if_valid("overlay-net")
    key_dir = settings.parse_if_valid("key-dir")
    interface = settings.parse_if_valid("interface")
    if owners and net and key_dir and interface:
        from wesher.launcher.identity.approved_name import record_kept_name  # noqa: PLC0415 - only an owner needs PyNaCl

        configured = settings.variables.get(NODE_NAME_OPTION.env_var, "")
        record_kept_name(key_dir, interface, settings.state_file, owners, net, configured)


def _provide_wireguard(helper_unit: str, wanted: HelperArguments) -> None:
    """Start wireguard-go if the helper would find no WireGuard. The installer can't settle that, because the host may
    later boot a different kernel. Raises UserError."""
    with suppress(OSError):
        socket.if_nametoindex(wanted.pinned.interface)
        return  # the interface already exists
    if wanted.wireguard_mode == "kernel" or try_kernel_wireguard(wanted.wireguard_mode) or are_modules_removed():
        return  # the helper reports whatever is wrong
    _run_job("start", _name_wireguard_go_unit(helper_unit))


def _name_wireguard_go_unit(helper_unit: str) -> str:
    return helper_unit.replace("-privhelper", "-wireguard-go", 1)


def _run_job(verb: str, unit: str) -> None:
    """Start or restart a unit that the agent needs, and raise UserError if it fails.

    Each of systemd's retries of the helper restarts the agent (PartOf=), so `systemctl start` would wait forever.
    JobRunningTimeoutSec= is no substitute: if it expires between the agent's stop and its start, the agent stays down.
    """
    try:
        systemctl(IGNORE_DEPENDENCIES, verb, unit)
    except messages.UserError:
        raise messages.UserError(f"{unit}.service cannot start; see: sudo journalctl -u {unit}") from None


def _parse_if_valid(name: str, text: str) -> Any:
    """Return the value of the option `name`, or None if `text` is empty or invalid."""
    with suppress(ValueError):
        return OPTIONS_BY_NAME[name].parse(text) if text else None
    return None


def _block_addresses(pinned: Pinned, key_dir: str, *, is_net_known: bool = True) -> None:
    try:
        block_at_boot(pinned, key_dir, is_net_known=is_net_known)
    except OSError as error:
        raise messages.UserError(f"cannot block the addresses of the mesh: {error.strerror}") from None


def _migrate_interface_state(
    former: str, wanted: HelperArguments, agent: Service, report: Callable[[str], None]
) -> None:
    """Move the files and blocking routes of a renamed interface from its `former` name to the new one. Without its
    state file, the node would create a new mesh."""
    interface = wanted.pinned.interface
    report(f"interface {former} is now called {interface}")

    # "blocked" must come last. After a power cut, `find_former_interface` detects an unfinished rename by that file.
    files = [(agent.options.get_text("state-dir"), suffix) for suffix in ("json", "json.relay")]
    files += [(wanted.key_dir, suffix) for suffix in ("key", "name", "revoked", "names", "blocked")]
    for directory, suffix in files:
        old = f"{directory}/{former}.{suffix}"
        new = f"{directory}/{interface}.{suffix}"
        try:
            if os.path.lexists(old) and not os.path.lexists(new):
                os.rename(old, new)
        except OSError as error:
            raise messages.UserError(f"cannot rename {old}: {error.strerror}") from None

    # Add the new routes before removing the old ones, so that the addresses stay blocked. IPv6 allows just one blocking
    # route per address, so its new routes need a second pass, once the old ones are gone.
    _block_addresses(wanted.pinned, wanted.key_dir)
    unblock_as_root(former)
    _block_addresses(wanted.pinned, wanted.key_dir)
    remove_firewall(former)


def _is_current(running: Mapping[str, str], wanted: HelperArguments) -> bool:
    """Return whether the helper runs with the wanted settings and still has its node key. Deleting the key is how an
    administrator asks for a new one."""
    is_key_deleted = "key-file" in running and not os.path.lexists(running["key-file"])
    return running.get("digest") == wanted.digest and not is_key_deleted
