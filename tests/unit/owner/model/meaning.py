"""Who can reach what, according to a mesh file or to what the nodes run with. This shares no code with wesher.

A file is the dictionary that tomllib returns. Only a few ports and one subnet are told apart.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from itertools import product
from typing import Any, Final, NamedTuple

Tables = dict[str, Any]

HUB: Final = "hub1"  # on the first day
SPARE_HUB: Final = "web1"
GATEWAY: Final = "db1"
SECOND_HUB: Final = GATEWAY  # in the histories that have one
OFFICE: Final = "192.168.7.0/24"  # a subnet behind the gateway
PORTS: Final = (22, 443, 5432)
SERVICES: Final = (*product(PORTS, ["tcp"]), (443, "udp"))
PUBLIC_ADDRESSES: Final = {HUB: "45.33.1.1", SPARE_HUB: "45.33.1.2", GATEWAY: "45.33.1.3"}

_SETTINGS: Final = ("allow", "routes", "accept-routes", "mtu", "hosts-suffix", "no-direct", "aliases", "split-dns")


class Right(NamedTuple):
    """`source` is a node's name or a guest's key, and `target` is a node's name or public address, or OFFICE."""

    source: str
    target: str
    port: int
    protocol: str = "tcp"


class Device(NamedTuple):
    """A guest with two hubs is two of these, with the same name."""

    name: str
    key: str
    address: str


def matches(pattern: str, name: str) -> bool:
    if pattern.endswith("*"):
        return name.startswith(pattern[:-1])
    return name == pattern


def covers(ports: str, port: int, protocol: str) -> bool:
    """Return whether one item of a rule's ports, such as `22`, `80-89/tcp` or `*/udp`, includes this one."""
    numbers, _, only_protocol = ports.partition("/")
    first, _, last = numbers.replace("*", "1-65535").partition("-")
    return int(first) <= port <= int(last or first) and only_protocol in ("", protocol)


def allows(rules: Collection[str] | None, name: str, port: int, protocol: str, *, in_office: bool = False) -> bool:
    """Return whether rules such as `anna+web*:22+443/udp` admit a name. None means that the node doesn't filter."""
    if rules is None:
        return True
    for rule in rules:
        patterns, *rest = rule.split(":")
        if (rest[:1] == [OFFICE]) != in_office:
            continue
        if in_office:
            rest = rest[1:]
        has_port = not rest or any(covers(ports, port, protocol) for ports in rest[0].split("+"))
        if has_port and any(matches(pattern, name) for pattern in patterns.split("+")):
            return True
    return False


# --- What a file means


def list_tunnels(file: Tables) -> list[tuple[str, Device]]:
    """Return the file's devices, each with its hub."""
    tunnels = []
    for name, keys in _list_sections(file).items():
        if "guest-of" in keys:
            tunnels.append((keys["guest-of"], Device(name, keys["public-key"], keys["address"])))
        if "second-hub" in keys:
            tunnels.append((keys["second-hub"], Device(name, keys["second-public-key"], keys["second-address"])))
    return tunnels


def list_devices(file: Tables) -> list[Device]:
    return [device for _, device in list_tunnels(file)]


def list_hubs(file: Tables) -> list[str]:
    return [find_hub(file), SECOND_HUB] if "guest-net" in file.get(SECOND_HUB, ()) else [find_hub(file)]


def find_hub(file: Tables) -> str:
    """Return the first hub of the file's guests, or the node that would be."""
    return SPARE_HUB if "guest-net" in file.get(SPARE_HUB, ()) else HUB


def find_hub_key(file: Tables, hub: str = "") -> str:
    """Return the public key by which the devices know this hub or else their first, or "" if the file doesn't say."""
    return file.get(hub or find_hub(file), {}).get("guest-key", "")


def list_members(file: Tables, word: str) -> list[str]:
    """Return the names and patterns that a word stands for. The file must have no cycle."""
    if not word.startswith("@"):
        return [word]
    return [name for member in file[word]["members"] for name in list_members(file, member)]


def has_cycle(file: Tables) -> bool:
    """Return whether a group contains itself, in which case a chain of members can be as long as you like."""
    groups = {title for title in file if title.startswith("@")}
    for _ in file:
        groups = {member for group in groups for member in file[group].get("members", ()) if member.startswith("@")}
        groups &= file.keys()
    return bool(groups)


def select_settings(file: Tables, node: str) -> dict[str, Any]:
    """Return the settings that the file mentions for a node, with the groups in its rules spelled out."""
    selected: dict[str, Any] = {}
    for section in _select_sections(file, node):
        for setting in section.keys() & _SETTINGS:
            value = section[setting]
            if isinstance(value, list):
                items = _spell_out(file, value) if setting == "allow" else value
                value = {*(selected.get(setting) or ()), *items}
            selected[setting] = value
    return selected


def list_meant_rights(file: Tables, nodes: Collection[str], revoked: Collection[str] = ()) -> set[Right]:
    """Return the rights that the file gives among these nodes, and to its guests apart from the `revoked` keys."""
    names = {node: node for node in nodes}
    names |= {device.key: device.name for device in list_devices(file) if device.key not in revoked}
    is_advertised = OFFICE in select_settings(file, GATEWAY).get("routes", ())
    routed = set(nodes)
    for hub, device in list_tunnels(file):
        if hub == GATEWAY or OFFICE in select_settings(file, hub).get("accept-routes", ()):
            routed.add(device.key)

    rights = set()
    for target in nodes:
        rules = _select_rules(file, target)
        for (source, name), service in product(names.items(), SERVICES):
            if source != target and allows(rules, name, *service):
                rights.add(Right(source, target, *service))
            has_route = target == GATEWAY and is_advertised and source in routed
            if has_route and allows(rules, name, *service, in_office=True):
                rights.add(Right(source, OFFICE, *service))
    return rights


def list_meant_exit_rights(file: Tables, hub: str) -> set[Right]:
    """Return what the file lets its guests reach through this hub's exit, at the other nodes' public addresses."""
    devices = [device for via, device in list_tunnels(file) if via == hub and file[device.name].get("exit")]
    rights = set()
    for node, address in PUBLIC_ADDRESSES.items():
        public_ports = [80, 443]
        for section in _select_sections(file, node):
            public_ports = section.get("public-ports", public_ports)
        rules = _select_rules(file, node)
        for device, (port, protocol) in product(devices, SERVICES):
            if node != hub and (port in public_ports or allows(rules, device.name, port, protocol)):
                rights.add(Right(device.key, address, port, protocol))
    return rights


def breaks_an_assertion(file: Tables, nodes: Collection[str]) -> bool:
    """Return whether one of these nodes is open to a device against a `must-deny`."""
    sources = [*nodes, *(device.name for device in list_devices(file))]
    for node in nodes:
        rules = _select_rules(file, node)
        denied = [rule for section in _select_sections(file, node) for rule in section.get("must-deny", ())]
        others = list(sources)
        others.remove(node)  # a guest of the same name remains
        for name, service in product(others, SERVICES):
            if allows(_spell_out(file, denied), name, *service) and allows(rules, name, *service):
                return True
    return False


def _list_sections(file: Tables) -> dict[str, Tables]:
    return {title: section for title, section in file.items() if isinstance(section, dict)}


def _select_sections(file: Tables, node: str) -> Iterator[Tables]:
    for title, section in _list_sections(file).items():
        if any(matches(pattern, node) for pattern in list_members(file, title)):
            yield section


def _select_rules(file: Tables, node: str) -> Collection[str] | None:
    rules = select_settings(file, node).get("allow", "")
    return None if rules == "" else rules


def _spell_out(file: Tables, rules: Collection[str]) -> list[str]:
    spelled = []
    for rule in rules:
        source, colon, rest = rule.partition(":")
        spelled += [member + colon + rest for member in list_members(file, source)]
    return spelled


# --- What is in force


@dataclass(frozen=True)
class Served:
    """A guest that has a tunnel to `hub`, whose firewall knows it by `device.name` and forwards it to `reach`."""

    hub: str
    device: Device
    reach: Collection[str]


def list_actual_rights(running: Mapping[str, Mapping[str, str]], served: Collection[Served]) -> set[Right]:
    """Return the rights in force, given the settings that each node runs with."""
    rights = set()
    for target, settings in running.items():
        rules = _split(settings, "allow") or None
        sources = [(node, node, True) for node in running]
        for guest in served:
            hub = running.get(guest.hub, {})
            is_routed = OFFICE in _split(hub, "accept-routes") + _split(hub, "routes") and OFFICE in guest.reach
            if name := _identify(guest, target, settings, hub):
                sources.append((guest.device.key, name, is_routed))

        for (source, name, is_routed), service in product(sources, SERVICES):
            if source != target and allows(rules, name, *service):
                rights.add(Right(source, target, *service))
            has_route = target == GATEWAY and OFFICE in _split(settings, "routes") and is_routed
            if has_route and allows(rules, name, *service, in_office=True):
                rights.add(Right(source, OFFICE, *service))
    return rights


def _identify(guest: Served, node: str, settings: Mapping[str, str], hub: Mapping[str, str]) -> str:
    """Return the name by which a node judges a guest's packets, or "" if it takes none."""
    device = guest.device
    if node == guest.hub:
        return device.name
    nets = [net for net in _split(hub, "routes") if f"{net}={guest.hub}" in _split(settings, "accept-routes")]
    if not any(ip_address(device.address) in ip_network(net) for net in nets):
        return ""
    if not settings.get("allow"):
        return device.name
    names = {address: name for name, address in (guest.split("=") for guest in _split(settings, "guests"))}
    return names.get(device.address, "")


def _split(settings: Mapping[str, str], name: str) -> list[str]:
    return [item for item in settings.get(name, "").split(",") if item]
