"""Give a service that founds a mesh a narrow overlay net, as `wesher-owner init` does.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

import os
from contextlib import suppress
from glob import escape, glob
from typing import Final

from privhelper.bounds import Network
from wesher.admin.settings.file import SettingsFile
from wesher.common.config.changes import NEW_MESH_MARK, append_marked
from wesher.common.config.new_net import list_free_nets
from wesher.common.config.settings import Settings
from wesher.common.output.messages import UserError
from wesher.common.service.instance import SETTINGS_FILE, Instance, read_env_file
from wesher.common.service.systemd import Service, has_key_credential

_SIGNS_OF_A_CHOSEN_NET: Final = ("overlay-net", "address", "address-range", "join", "cluster-key", "cluster-key-file")
"""With any of these options, other nodes may be counting on the net that the node has, even if that is the default."""


def is_founding(service: Service) -> bool:
    """Return whether the service's next start creates a mesh for which nobody has chosen an overlay net."""
    settings = service.options
    if any(settings.get_explicit(name) for name in _SIGNS_OF_A_CHOSEN_NET) or has_key_credential(service):
        return False

    # Any interface's files count, because it may have been renamed. The agent could delete its state file, but not the
    # helper's record.
    for option, pattern in (("state-dir", "*.json"), ("key-dir", "*.blocked")):
        directory = settings.get_text(option)
        is_hidden = os.path.exists(directory) and not os.access(directory, os.R_OK)  # from a user other than root
        if is_hidden or glob(f"{escape(directory)}/{pattern}"):
            return False
    return True


def choose_new_net(settings: Settings) -> Network:
    """Return a random overlay net that overlaps none of this host's networks, routes and other meshes, nor a subnet in
    its `settings`. Raises UserError if there is none."""
    import secrets  # noqa: PLC0415 - only the first start needs these

    from wesher.gateway.kernel_routes import read_out_interfaces  # noqa: PLC0415

    used_nets = []
    for name in ("routes", "accept-routes"):
        used_nets += settings.list_subnets(name)
    for path in glob(f"{SETTINGS_FILE}*"):  # this finds a stopped mesh too
        with suppress(UserError, ValueError):
            other_settings = Instance(path.removeprefix(SETTINGS_FILE).removeprefix("-")).read_settings()
            if other_settings.get_explicit("overlay-net"):
                used_nets.append(other_settings.parse("overlay-net"))
    candidates = list_free_nets(used_nets)

    # A wide route, such as a VPN's for all of 10.0.0.0/8, may cover them all. A narrow net is still the lesser evil.
    out_interfaces = read_out_interfaces(candidates, tunnels=())
    unrouted = [net for net in candidates if not out_interfaces[net]]
    if not candidates:
        raise UserError("this host uses all the usual ranges; choose a NET, and run: sudo wesher set overlay-net=NET")
    return secrets.choice(unrouted or candidates)


def save_new_net(file: SettingsFile, settings: Settings) -> Network:
    """Choose an overlay net, add it to the settings file, and return it. Raises UserError if the file has a mistake or
    can't be written, because the mesh would have another net at its next start."""
    net = choose_new_net(settings)
    text = read_env_file(file.path)
    try:
        file.write(append_marked(text, NEW_MESH_MARK, f"WESHER_OVERLAY_NET={net}"))
    except OSError as error:
        raise UserError(
            f"cannot save the new mesh's overlay net in {file.path}: {error.strerror}; make that file writable, or add "
            f"WESHER_OVERLAY_NET={net} to it"
        ) from None
    return net
