"""The subnets and guests that this host forwards for, as root has configured them.

The agent may be compromised, so root's command doesn't ask it, but reads the files that root wrote: /etc/default/wesher
for wesher.service, and /etc/default/wesher-NAME for wesher@NAME.service.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from privhelper.addressing import Network
from wesher.gateway.guests import read_guests, read_link, read_port
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.state import read_plan
from wesher.host.programs import run_program
from wesher.host.running_helper import find_helper
from wesher.host.systemd import has_systemd, read_variables
from wesher.messages import UserError
from wesher.options import GUESTS_FILE, OPTIONS_BY_NAME, Route, parse_interface

SETTINGS_FILE: Final = "/etc/default/wesher"

_IN_USE: Final = re.compile(r"^(UnitFileState=enabled|ActiveState=(?!inactive|failed)|Job=[1-9])", re.MULTILINE)
"""How `systemctl show` describes a service that is enabled, is running, or is waiting to start."""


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
        return Forwarding([*overlays.values()], guests, read_port(text), address)
    except ValueError as error:
        raise UserError(str(error)) from None


def read_overlays(mistakes: list[UserError] | None = None) -> Iterator[Overlay]:
    """Yield this host's meshes with their subnets, starting with that of wesher.service.

    A file with invalid settings raises UserError, unless `mistakes` is a list to collect the error in. That mesh then
    keeps the subnets it has now, if any.
    """
    first = _read_overlay(SETTINGS_FILE, {}, mistakes)
    yield first
    for path in sorted(glob.glob(f"{SETTINGS_FILE}-*")):
        name = path.removeprefix(f"{SETTINGS_FILE}-")
        if name != first.interface and _is_instance(name):
            yield _read_overlay(path, {"WESHER_INTERFACE": name}, mistakes)  # as the unit of an instance does


def _read_overlay(path: str, overrides: Mapping[str, str], mistakes: list[UserError] | None) -> Overlay:
    """Return the mesh in the settings file at `path`. See `read_overlays` for `mistakes`, which only root may use."""
    variables = {**read_variables(_read_file(path)), **overrides}
    interface = _parse("interface", {})
    try:
        interface = _parse("interface", variables)
        return Overlay(interface, _parse("overlay-net", variables), _get_subnets(_parse("routes", variables) or ()))
    except ValueError as error:
        mistake = UserError(f"the settings in {path} are invalid: {error}")
    if mistakes is None or os.geteuid() != 0:
        raise mistake
    mistakes.append(mistake)
    present = (one for one in (read_plan() or Forwarding()).overlays if one.interface == interface)
    return next(present, Overlay(interface, _parse("overlay-net", {})))


def _is_instance(name: str) -> bool:
    """Return whether a mesh of this name runs or is meant to. Otherwise the file is only a backup, like wesher-old."""
    try:
        parse_interface(name)
    except ValueError:
        return False
    if find_helper(name) is not None:
        return True
    if not has_systemd():
        return False
    shown = run_program("systemctl", "show", "--property=UnitFileState,ActiveState,Job", f"wesher@{name}.service")
    # Without an answer, assume a mesh: the firewall would not restrict the nodes of one that it doesn't know.
    return shown.returncode != 0 or _IN_USE.search(shown.stdout) is not None


def _parse(name: str, variables: Mapping[str, str]) -> Any:
    """Return the value of the option `name` in `variables`, or else its default, or else None."""
    option = OPTIONS_BY_NAME[name]
    parse: Callable[[str], Any] = option.parse
    text = variables.get(option.env_var) or option.default
    return parse(text) if text else None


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
