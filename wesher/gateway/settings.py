"""The subnets and guests that this host forwards for, as root has configured them.

The agent may be compromised, so root's command doesn't ask it, but reads the files that root wrote: /etc/default/wesher
for wesher.service, and /etc/default/wesher-NAME for wesher@NAME.service. The access rules for the guests are
those of the running helper, which may have got them from a drop-in or the command line. The files' only count until it
has started.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.config.options import GUESTS_FILE, NOBODY, Route, parse_access_rules, parse_interface
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance, Settings
from wesher.common.service.running_helper import find_helper
from wesher.common.service.systemd import has_systemd, show_unit
from wesher.gateway.guests import read_claim, read_guests, read_link, read_port
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.state import read_plan


def read_forwarding(
    interface: str | None, routes: Sequence[Route] | None, mistakes: list[UserError] | None = None
) -> Forwarding:
    """Return the configured subnets and guests. `routes`, if given, replace the configured ones of `interface`, which
    defaults to that of wesher.service. Raises UserError; see `read_overlays` for `mistakes`."""
    overlays = {one.interface: one for one in read_overlays(mistakes)}
    first = next(iter(overlays.values()))
    if interface is not None or routes is not None:
        given = overlays.get(interface or first.interface, Overlay(interface or first.interface, first.net))
        overlays[given.interface] = given if routes is None else given._replace(subnets=_get_subnets(routes))
    try:
        text = _read_file(GUESTS_FILE)
        guests = read_guests(text)
        address = read_link(text).address.ip if any(guest.names for guest in guests) else None
        net, mesh = None, ""
        if claim := read_claim(text):
            own = _read_overlay(Instance.of_unit(claim.unit), mistakes)
            overlays.setdefault(own.interface, own._replace(subnets=()))  # its service may be disabled
            net, mesh = read_link(text).address.network, own.interface
        else:
            with suppress(ValueError):
                net = read_link(text).address.network
        return adopt_running_rules(Forwarding([*overlays.values()], guests, read_port(text), address, net, mesh))
    except ValueError as error:
        raise UserError(str(error)) from None


def adopt_running_rules(plan: Forwarding) -> Forwarding:
    """Return the plan with the access rules of each mesh whose helper is running. Only guests need them."""

    def adopt(overlay: Overlay) -> Overlay:
        helper = find_helper(overlay.interface)
        if helper is None:
            return overlay
        return overlay._replace(access_rules=_parse_rules(helper.settings.get("allow", "")))

    return replace(plan, overlays=[*map(adopt, plan.overlays)]) if plan.guests else plan


def _parse_rules(text: str) -> tuple[AccessRule, ...]:
    try:
        return parse_access_rules(text) if text else ()
    except ValueError:
        return (NOBODY,)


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
    """See `read_overlays` for `mistakes`, which only root may use."""
    settings, defaults = instance.read_settings(), Settings({})
    interface = instance.name or defaults.parse("interface")
    rules = _parse_rules(settings.get_text("allow"))
    try:
        interface = settings.parse("interface")
        return Overlay(interface, settings.parse("overlay-net"), _get_subnets(settings.parse("routes") or ()), rules)
    except ValueError as error:
        mistake = UserError(f"the settings in {instance.settings_file} are invalid: {error}")
    if mistakes is None or os.geteuid() != 0:
        raise mistake
    mistakes.append(mistake)
    present = (one for one in (read_plan() or Forwarding()).overlays if one.interface == interface)
    return next(present, Overlay(interface, defaults.parse("overlay-net"), (), rules))


def _is_in_use(instance: Instance) -> bool:
    """Return whether a mesh of this name runs or is meant to. Otherwise the file is only a backup, like wesher-old."""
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
        return True  # the firewall would not restrict the nodes of a mesh that it doesn't know
    is_waiting = unit["Job"] not in ("", "0")
    return unit["UnitFileState"] == "enabled" or unit["ActiveState"] not in ("inactive", "failed") or is_waiting


def _get_subnets(routes: Sequence[Route]) -> list[Network]:
    return [route.network for route in routes]


def _read_file(path: str) -> str:
    """Return the text of a file, or "" if it is missing. Raises UserError."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise UserError(f"{path} cannot be read: {error.strerror}; use sudo") from None
