"""The subnets and guests that this host forwards for, as root has configured them.

The agent may be compromised, so root's command doesn't ask it, but reads the files that root wrote: /etc/default/wesher
for wesher.service, and /etc/default/wesher-NAME for wesher@NAME.service. The access rules for the guests are
those of the running helper, which may have got them from a drop-in or the command line. Until the helper has started,
they are those that systemd would start it with.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

from privhelper.bounds import Network
from wesher.common.config.options import GUESTS_FILE, NOBODY, Route, parse_interface
from wesher.common.config.settings import Settings
from wesher.common.output.messages import UserError, warn
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.service.instance import BadSettingsFile, Instance
from wesher.common.service.running_helper import find_helper
from wesher.common.service.systemd import NoUnit, has_systemd, read_service, show_unit
from wesher.gateway.exit_filter import read_exit_filter
from wesher.gateway.guests import read_claim, read_guests, read_link, read_port
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.running_rules import adopt_running_rules, parse_rules
from wesher.gateway.state import read_plan
from wesher.warden.options import AccessRule


def read_forwarding(
    interface: str | None,
    routes: Sequence[Route] | None,
    mistakes: list[UserError] | None = None,
    forward_from: Sequence[Network] | None = None,
) -> Forwarding:
    """Return the configured subnets and guests.

    interface   a mesh to include even if no settings file describes it
    routes      replace the configured subnets of that mesh, or of wesher.service if `interface` is None; so does
                `forward_from` for the networks that may enter

    Raises UserError if a file is invalid or can't be read; see `read_overlays` for `mistakes`.
    """
    configured = list(read_overlays(mistakes))
    main_interface = configured[0].interface  # that of wesher.service
    overlays = {overlay.interface: overlay for overlay in configured}

    if interface is not None or routes is not None or forward_from is not None:
        chosen_interface = interface or main_interface
        if chosen_interface not in overlays:  # no settings file describes it, so assume the main mesh's overlay net
            overlays[chosen_interface] = Overlay(chosen_interface, overlays[main_interface].net)
        if routes is not None:
            overlays[chosen_interface] = overlays[chosen_interface]._replace(subnets=_get_subnets(routes))
        if forward_from is not None:
            overlays[chosen_interface] = overlays[chosen_interface]._replace(forward_from=forward_from)

    try:
        plan = _read_guests_into_plan(list(overlays.values()), mistakes)
        return adopt_running_rules(plan)
    except ValueError as error:
        raise UserError(str(error)) from None


def _read_guests_into_plan(overlays: list[Overlay], mistakes: list[UserError] | None) -> Forwarding:
    """Return the plan for `overlays` and the guests in GUESTS_FILE. Raises ValueError if that file is damaged."""
    text = _read_file(GUESTS_FILE)
    guests = read_guests(text)
    name_server_address = None
    needs_name_server = any(guest.names for guest in guests)
    if needs_name_server:
        name_server_address = read_link(text).address.ip

    guests_net = None
    guests_mesh = ""
    exit_filter: ExitFilter | None = ExitFilter()
    claim = read_claim(text)
    if claim:  # a mesh file manages the guests, so they belong to its mesh
        managing_overlay = _read_overlay(Instance.of_unit(claim.unit), mistakes)
        guests_mesh = managing_overlay.interface
        is_listed = any(overlay.interface == guests_mesh for overlay in overlays)
        if not is_listed:
            # The mesh's service may be disabled. The guests' rules still need the mesh, so add it without its subnets.
            overlays = [*overlays, managing_overlay._replace(subnets=(), forward_from=())]
        guests_net = read_link(text).address.network
        exit_filter = read_exit_filter()
        if exit_filter is None:  # it is damaged, so nobody can tell what the exit should keep closed
            guests = [guest._replace(has_exit=False) for guest in guests]
    else:
        with suppress(ValueError):  # the file may be missing, or describe no link
            guests_net = read_link(text).address.network

    return Forwarding(
        overlays=overlays,
        guests=guests,
        guests_port=read_port(text),
        guests_address=name_server_address,
        guests_net=guests_net,
        guests_mesh=guests_mesh,
        exit_filter=exit_filter or ExitFilter(),
    )


def read_overlays(mistakes: list[UserError] | None = None) -> Iterator[Overlay]:
    """Yield this host's meshes with their subnets, starting with that of wesher.service.

    A file with invalid settings raises UserError, unless `mistakes` is a list to collect the error in. That mesh then
    keeps the subnets it has now, if any.
    """
    first = _read_overlay(Instance(), mistakes)
    yield first

    prefix = f"{Instance().settings_file}-"
    for path in sorted(glob.glob(f"{prefix}*")):
        instance = Instance(path.removeprefix(prefix))
        if instance.name != first.interface and _is_in_use(instance):
            yield _read_overlay(instance, mistakes)


def _read_overlay(instance: Instance, mistakes: list[UserError] | None) -> Overlay:
    """Return the mesh that the instance's settings describe. Raises UserError if they are invalid.

    If `mistakes` is a list and this process is root, append the error to the list instead, and return a substitute.
    """
    defaults = Settings({})
    interface = instance.name or defaults.parse("interface")  # a guess, which stays if --interface is invalid
    rules: tuple[AccessRule, ...] = (NOBODY,)  # unless the file can be read
    try:
        settings = instance.read_settings(None if mistakes is None else warn)
        rules = parse_rules(_read_allow_option(instance, settings))
        interface = settings.parse("interface")
        net = settings.parse("overlay-net")
        routes = settings.parse("routes") or ()
        forward_from = settings.parse("forward-from") or ()
        return Overlay(interface, net, _get_subnets(routes), rules, forward_from)
    except BadSettingsFile as error:
        mistake: UserError = error
    except ValueError as error:
        mistake = UserError(f"the settings in {instance.settings_file} are invalid: {error}")

    # The settings are invalid.
    if mistakes is None or os.geteuid() != 0:
        raise mistake
    mistakes.append(mistake)

    # Substitute the mesh as it was last saved, or else one with the default overlay net and no subnets.
    saved_plan = read_plan() or Forwarding()
    for overlay in saved_plan.overlays:
        if overlay.interface == interface:
            return overlay
    return Overlay(interface, defaults.parse("overlay-net"), subnets=(), access_rules=rules)


def _read_allow_option(instance: Instance, in_file: Settings) -> str:
    """Return the --allow with which the instance's helper would start. A drop-in may override the file."""
    if has_systemd():
        with suppress(NoUnit, UserError):
            return read_service(instance.get_unit()).options.get_text("allow")
    return in_file.get_text("allow")


def _is_in_use(instance: Instance) -> bool:
    """Return whether the instance is running or is meant to. If not, its settings file is just a backup, such as
    /etc/default/wesher-old."""
    try:
        parse_interface(instance.name)
    except ValueError:
        return False
    if find_helper(instance.name) is not None:
        return True
    if not has_systemd():
        return False

    try:
        unit = show_unit(instance.get_unit(), "UnitFileState", "ActiveState", "Job")
    except UserError:
        return True  # if in doubt, include the mesh, or the firewall would not restrict its nodes
    has_queued_job = unit["Job"] not in ("", "0")
    if unit["UnitFileState"] == "enabled":
        return True
    is_running = unit["ActiveState"] not in ("inactive", "failed")
    return is_running or has_queued_job


def _get_subnets(routes: Sequence[Route]) -> list[Network]:
    return [route.network for route in routes]


def _read_file(path: str) -> str:
    """Return the text of a file, or "" if it is missing. Raises UserError if it can't be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise UserError(f"{path} cannot be read: {error.strerror}; use sudo") from None
