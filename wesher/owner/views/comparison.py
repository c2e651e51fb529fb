"""What a new mesh file changes apart from the nodes' settings, as rows for `plan --against`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from privhelper.bounds import Network
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.config.ports import Ports
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.owner.changes.comparison import list_kinds_of_node
from wesher.owner.fleet.guest_routes import describe_new_subnets, select_guest_routes
from wesher.owner.views.effects import WIDE_OPEN


class Difference(NamedTuple):
    """A row of the table. The fields are those of --json."""

    what: str
    old: str
    new: str


def compare_resets(old: MeshFile, new: MeshFile) -> Iterator[Difference]:
    """Yield a row for each reset that only one of the two files has, with the nodes that it applies to.

    A reset is a setting with an empty value. It undoes whatever has been set by hand, whereas a setting that the file
    doesn't mention is left alone.
    """
    labels_by_reset: dict[tuple[str, bool], list[str]] = {}  # a label describes nodes, such as "db1" or "other web*"
    for label, pattern in list_kinds_of_node(old, new).items():
        before = old.select_written(pattern)
        after = new.select_written(pattern)
        # Settings are keyed by their environment variables. Look at those that only one of the files mentions.
        for variable in sorted(before.keys() ^ after.keys()):
            is_reset = not before.get(variable) and not after.get(variable)
            is_added = variable in after
            if is_reset:
                labels_by_reset.setdefault((variable, is_added), []).append(label)

    for (variable, is_added), labels in labels_by_reset.items():
        what = f"{BY_VARIABLE[variable].name} of {', '.join(labels)}"
        reset = f"reset, so {WIDE_OPEN}" if variable == ALLOW else "reset to its default"
        yield Difference(what, "left as it is", reset) if is_added else Difference(what, reset, "left as it is")


def compare_guest_routes(old: MeshFile, new: MeshFile) -> Iterator[Difference]:
    """Yield a row for each change to the routes in the guests' apps, and then a row for each new access to a subnet.

    Guests with the same change share a row. Only the tunnels that are in both files are compared. They are recognised
    by their key, or else by their guest's name and their hub.
    """
    old_routes = _select_all_routes(old)
    new_routes = _select_all_routes(new)
    old_routes_by_key = {tunnel.public_key: old_routes[tunnel.via][name] for name, tunnel in old.inventory.tunnels}

    guests_by_route_change: dict[tuple[str, str], list[str]] = {}
    guests_by_new_access: dict[str, list[str]] = {}
    for name, tunnel in new.inventory.tunnels:
        before = old_routes_by_key.get(tunnel.public_key) or old_routes.get(tunnel.via, {}).get(name)
        after = new_routes[tunnel.via][name]
        if before is None or before == after:  # it is new, or unchanged
            continue

        entry = new.inventory.guests[name]
        label = name if len(entry.tunnels) == 1 else f"{name} (via {tunnel.via})"
        if set(before) != set(after) and not entry.has_exit:  # a guest with an exit node routes everything anyway
            route_change = _format_networks(before), _format_networks(after)
            guests_by_route_change.setdefault(route_change, []).append(label)
        for new_access in describe_new_subnets(new, name, tunnel.via, before, after):
            guests_by_new_access.setdefault(new_access, []).append(label)

    for (old_text, new_text), names in guests_by_route_change.items():
        yield Difference(f"routes to edit on {', '.join(names)}", old_text, new_text)
    for new_access, names in guests_by_new_access.items():
        yield Difference(f"access of {', '.join(names)}", "-", f"opens {new_access}")


def _select_all_routes(file: MeshFile) -> dict[str, dict[str, tuple[Network, ...]]]:
    """Return the networks that each of the file's guests should send through a tunnel, by hub and then by guest."""
    return {hub: select_guest_routes(file, hub) for hub in file.inventory.guest_nets}


def _format_networks(networks: Sequence[Network]) -> str:
    return ", ".join(sorted(map(str, networks)))


def compare_public(old: MeshFile, new: MeshFile) -> Iterator[Difference]:
    """Yield the changes to the nodes' public ports and addresses."""
    # There is a pattern for each section of either file. Its label is for the user, such as "db1" or "other web*".
    for label, pattern in list_kinds_of_node(old, new).items():
        old_ports = Ports.of(old.select_public_ports(pattern))
        new_ports = Ports.of(new.select_public_ports(pattern))
        if old_ports != new_ports:
            yield Difference(f"public-ports of {label}", str(old_ports) or "none", str(new_ports) or "none")

    old_addresses = old.public_addresses
    new_addresses = new.public_addresses
    for name in {**old_addresses, **new_addresses}:
        before = ", ".join(map(str, old_addresses.get(name, ()))) or "-"
        after = ", ".join(map(str, new_addresses.get(name, ()))) or "-"
        if before != after:
            yield Difference(f"public-addresses of {name}", before, after)


def compare_addresses(old: MeshFile, new: MeshFile) -> Iterator[Difference]:
    """Yield the changes to the nodes' fixed overlay addresses."""
    for name in {**old.inventory.addresses, **new.inventory.addresses}:
        before = old.inventory.addresses.get(name, "-")
        after = new.inventory.addresses.get(name, "-")
        if before != after:
            yield Difference(f"address of {name}", str(before), str(after))
