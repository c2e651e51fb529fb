"""What a node has to say about new aliases and split domains, before it takes them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from wesher.admin.diagnosis.host.resolved import find_obstacle, list_rivals
from wesher.common.config.names import get_first_label
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import list_hosts_files
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import abbreviate_list
from wesher.launcher.names.held_names import list_written_names
from wesher.launcher.names.split_dns import select_tunnelled, select_unrouted


def review_names(old: Settings, new: Settings, own_name: str, unit: str) -> Iterator[str]:
    """Yield warnings about the `new` settings of the service `unit`. Raises CommandError if a new alias would take the
    name of this node, or of another that it has in its hosts file."""
    new_names = {alias.name for alias in new.aliases} - {alias.name for alias in old.aliases}
    if new_names:
        interface = old.get_text("interface")
        node_names = [own_name, *(entry.name for entry in list_written_names(interface, list_hosts_files(interface)))]
        clashes = sorted(new_names.intersection(map(get_first_label, node_names)))
        if clashes:
            raise CommandError(f"the alias {clashes[0]} would hide the node of that name; choose another")

    old_unrouted = select_unrouted(old)
    for domain, resolvers in select_unrouted(new):
        if (domain, resolvers) not in old_unrouted:
            yield str(Fault.RESOLVER_WITHOUT_ROUTE(domains=domain, address=resolvers[0]))
            break  # all domains have the same resolvers

    domains = select_tunnelled(new)
    if not domains:
        return
    instance = Instance(unit.removesuffix(".service").partition("@")[2])
    obstacle = find_obstacle(domains, instance, old.get_text("interface"))
    if obstacle is not None:
        yield str(obstacle)
        return
    with suppress(UserError):
        for link, rival in list_rivals(domains):
            yield f"{link} has the DNS domain {rival} too, and loses it: its names will be looked up through the mesh"


def review_in_container(variables: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings about the settings of a node in containers, which can't reach the host's systemd-resolved."""
    domains = select_tunnelled(Settings(variables))
    if domains:
        yield str(Fault.DOMAINS_NEED_SERVICE(domains=abbreviate_list([split.domain for split in domains])))
