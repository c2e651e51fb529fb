"""The aliases of a whole mesh file. Any section may set some, but a name has the same meaning everywhere."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from wesher.common.config.guests import DOMAIN
from wesher.common.config.names import check_aliases_agree, get_first_label
from wesher.common.mesh_file.guests import Locate
from wesher.common.mesh_file.inventory import Inventory
from wesher.warden.options import Alias


def collect_aliases(
    by_section: Mapping[str, Iterable[Alias]], inventory: Inventory, titles: Iterable[str], locate: Locate
) -> dict[str, Alias]:
    """Return the aliases of all sections by name. `titles` are those of the sections.

    Raises ValueError if an alias has two meanings or a device's name, or if it stands for a guest.
    """
    members = [member for group in inventory.groups.values() for member in group]
    devices = {get_first_label(name): name for name in (*members, *titles, *inventory.guests)}
    nodes = {name.lower() for name in inventory.nodes}

    known: dict[str, Alias] = {}
    for title, aliases in by_section.items():
        with locate(title, "aliases"):
            for name, node, address in aliases:
                if name in devices:
                    raise ValueError(f"{name} cannot be an alias while the file has a device called {devices[name]}")

                is_guest_address = address and any(address in served.net for served in inventory.guest_nets.values())
                if node in inventory.guests or is_guest_address:
                    raise ValueError(f"{name} stands for a guest, but nothing can connect to one; delete the alias")

                short_name = node.removesuffix(f".{DOMAIN}")
                if short_name in nodes and node not in nodes:
                    raise ValueError(f"an alias takes its node's name without .{DOMAIN}; write {name}={short_name}")
            check_aliases_agree(aliases, known)
    return known
