"""What a node has to say about new aliases and split domains, before it takes them."""

from __future__ import annotations

from collections.abc import Iterator

from wesher.common.config.names import get_first_label
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.service.running_helper import list_hosts_files
from wesher.launcher.split_dns import has_resolved, select_tunnelled
from wesher.launcher.wireguard.held_names import list_written_names


def review_names(old: Settings, new: Settings, own_name: str) -> Iterator[str]:
    """Yield warnings about the `new` settings. Raises CommandError if a new alias would take the name of this node, or
    of another that it has in its hosts file."""
    new_names = {alias.name for alias in new.aliases} - {alias.name for alias in old.aliases}
    if new_names:
        interface = old.get_text("interface")
        node_names = [own_name, *(entry.name for entry in list_written_names(interface, list_hosts_files(interface)))]
        clashes = sorted(new_names.intersection(map(get_first_label, node_names)))
        if clashes:
            raise CommandError(f"the alias {clashes[0]} would hide the node of that name; choose another")

    domains = select_tunnelled(new)
    if domains and domains != select_tunnelled(old) and not has_resolved():
        yield "systemd-resolved is not running here, so split-dns only applies to this node's guests, if it has any"
