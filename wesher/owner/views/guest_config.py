"""The configuration for a guest's WireGuard app."""

from __future__ import annotations

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.guest_app import AppSettings
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts
from wesher.owner.fleet.guest_routes import select_guest_routes


def make_app_settings(file: MeshFile, name: str, hub: str, private_key: str, hub_key: bytes) -> AppSettings:
    """Return the configuration of the guest `name` for its tunnel to `hub`. `private_key` is "" if the device has
    its own.

    Everything but the keys comes from the mesh file. A hostile hub must not supply any text, because wg-quick runs the
    commands that it finds in a configuration.
    """
    entry = file.inventory.guests[name]
    guest_net = file.inventory.guest_nets[hub]
    hub_address = guest_net.net[1]  # it takes the first host address of its guests' network
    return AppSettings(
        private_key=private_key,
        address=entry.get_tunnel(hub).address,
        peer_key=encode_key(hub_key),
        endpoint=str(guest_net.endpoint),
        reach=select_guest_routes(file, hub)[name],
        name_server=hub_address if entry.has_names else None,
        has_exit=entry.has_exit,
    )


def get_hub_key(hub: Facts) -> bytes:
    """Return the public key of a hub's interface for guests. Raises CommandError if it has no such interface."""
    if hub.guest_interface is None:
        raise CommandError(f"{hub.name} has no interface for guests; see: wesher-owner plan")
    return hub.guest_interface.public_key
