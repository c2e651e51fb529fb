"""Tell which logins lead to, or through, the host of a *distrusted* device: one that the command is locking out.

A thief may be waiting there, so we contact no host to learn this. We go by the user's ssh configuration and the DNS,
and any name or address in common counts, whatever the user, port or jump host. That also catches different machines,
such as two behind one router, which is why the user can overrule most verdicts.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.mesh_file.inventory import Login, matches
from wesher.common.output.messages import CommandError
from wesher.owner.process import Unresponsive
from wesher.owner.remote import paths
from wesher.owner.remote.connection import Connection, Target, find_jump_host
from wesher.owner.remote.ssh import Host

_MAX_LOOKUPS: Final = 32  # at a time
_MAX_PROXY_TARGETS: Final = 64  # for one ProxyCommand, since `Host *` with `ProxyJump gate.%h` never ends
_HOST_NAME: Final = re.compile(r"\w[\w.:-]*", re.ASCII)
_NOT_A_HOST: Final = re.compile(r"%\w|(?<!\S)(?:-\w|[~/]\S*)")  # a token such as %p, the option in -Jgate, or a path


class DistrustedDevice(NamedTuple):
    """A node, guest or token that is being locked out. The `name` of a token is its pattern."""

    name: str
    login: Login | None = None
    hosts: Sequence[str] = ()  # its other host names and addresses
    ranges: Sequence[Network] = ()  # where the nodes of a token have their addresses


class Objection(NamedTuple):
    """Why a login must not be used."""

    reason: str
    can_be_overruled: bool


class _Endpoint(NamedTuple):
    """Where ssh would connect for one destination."""

    hostname: str
    port: str
    proxy: str
    addresses: frozenset[Address]
    names: frozenset[str]  # the host name, the alias that leads to it, and that of its host key
    fixed_channels: frozenset[str]  # see `_list_fixed_channels`

    def may_be(self, other: _Endpoint) -> bool:
        """Return whether the two may be the same machine, because they share an address, a name, or a ControlPath or
        ProxyCommand that leads to the same place for every host (`fixed_channels`)."""
        if self.addresses & other.addresses:
            return True
        if self.fixed_channels & other.fixed_channels:
            return True
        for name in self.names:
            for other_name in other.names:
                if _may_be_same_name(name, other_name):
                    return True
        return False

    def is_in(self, net: Network) -> bool:
        return any(address in net for address in self.addresses)

    def is_same_sshd(self, other: _Endpoint) -> bool:
        """Return whether the two certainly lead to one ssh server: the same host, port and proxy."""
        if (self.port, self.proxy) != (other.port, other.proxy):
            return False
        return self.hostname == other.hostname or bool(self.addresses & other.addresses)


@dataclass(eq=False)
class Watchlist:
    """The distrusted devices of one session. While there are none, it runs no program and looks nothing up."""

    devices: list[DistrustedDevice] = field(default_factory=list)
    _configurations: dict[Target, Mapping[str, str]] = field(default_factory=dict)
    _addresses: dict[str, frozenset[Address]] = field(default_factory=dict)

    def add(self, devices: Iterable[DistrustedDevice]) -> None:
        """Add devices, and look up where their logins, names and addresses lead."""
        self.devices.extend(devices)
        targets: set[Target] = set()
        for device in self.devices:
            targets.update(_list_targets(device))
        self._locate_all(targets)

    def has_name(self, name: str) -> bool:
        """Return whether a node is distrusted itself, by its name or its token's pattern."""
        return matches([device.name for device in self.devices], name)

    def is_distrusted(self, hop: Connection) -> bool:
        """Return whether this one hop of a login may end at a distrusted host, or pass through it by way of a proxy
        command."""
        return bool(self._find_at(hop.target) or self._find_in_proxy(hop))

    def may_be_distrusted(self, host: str) -> bool:
        """Return whether a name or an address may be that of a distrusted host."""
        return self._find_at(Target(host)) is not None

    def may_end_at_distrusted(self, host: Host) -> bool:
        """Return whether the login's own destination, as opposed to a jump host, may be a distrusted host."""
        return bool(host.route and self._find_at(host.connection.target))

    def find_objection(self, host: Host) -> Objection | None:
        """Return the gravest reason not to log in to a host, if any.

        The reason is always that the login may touch the machine of a distrusted device.
        There is never a reason to avoid this computer, which has the owner's key anyway.
        """
        if not self.devices or not host.uses_ssh:
            return None

        if device := self._find_on_same_machine(host):
            return Objection(f"it is on the host of {device.name}", can_be_overruled=False)
        for hop in host.route:  # the connection to the host itself, followed by those to its jump hosts
            if device := self._find_in_proxy(hop):
                reason = (
                    f"the proxy for {hop.target.destination} may pass through the host of {device.name}, and only a "
                    "plain ProxyJump can be limited to keys"
                )
                return Objection(reason, can_be_overruled=False)

        if device := self._find_at(host.connection.target):
            return Objection(f"its login may lead to the host of {device.name}", can_be_overruled=True)
        jump_hosts = host.route[1:]
        for hop in jump_hosts:
            if device := self._find_at(hop.target):
                reason = f"its login may pass through the host of {device.name} (jump host {hop.target.destination})"
                return Objection(reason, can_be_overruled=True)
        return None

    def _find_at(self, target: Target) -> DistrustedDevice | None:
        """Return a distrusted device on whose host a connection to `target` may end, or None.

        That is so if the two have a name or an address in common, or if `target` fits a token's pattern or range of
        addresses.
        """
        if not self.devices:
            return None

        endpoint = self._locate(target)
        for device in self.devices:
            if any(endpoint.may_be(self._locate(known)) for known in _list_targets(device)):
                return device
            # A token can be distrusted too. Its name is then a pattern, and its nodes' addresses are in its `ranges`.
            if any(matches([device.name], name) for name in endpoint.names):
                return device
            if any(endpoint.is_in(net) for net in device.ranges):
                return device
        return None

    def _find_on_same_machine(self, host: Host) -> DistrustedDevice | None:
        """Return a distrusted device that certainly runs on the machine that `host` logs in to, if there is one.

        We recognize the machine by its sshd: the device's login leads to the same one.
        """
        # Only a node in a container (`wrapper`) or in a second mesh (`instance`) can share its machine with another.
        may_share_machine = bool(host.login.wrapper or host.login.instance)
        if not may_share_machine:
            return None

        endpoint = self._locate(host.connection.target)
        for device in self.devices:
            login = device.login
            if login is None or login.is_local:  # it has no sshd to compare
                continue
            if login.wrapper:  # an attacker who controls a container doesn't necessarily control the machine around it
                continue
            if endpoint.is_same_sshd(self._locate(Target(login.destination))):
                return device
        return None

    def _find_in_proxy(self, hop: Connection) -> DistrustedDevice | None:
        """Return a distrusted device that the hop's proxy command mentions, if any.

        A plain jump host is a hop of its own, and is checked as such. This is for any other proxy (`is_opaque`), whose
        route we can only guess. So we treat each word of its command as a possible host. The ssh configuration may give
        such a host a proxy too, which we then search in the same way.
        """
        if not self.devices or not hop.is_opaque:
            return None

        seen = {hop.target}
        unsearched = [hop.target]
        while unsearched:
            target = unsearched.pop(0)
            proxy_targets = list(_list_proxy_targets(target, self._read_configuration(target)))
            self._locate_all(proxy_targets)  # in parallel, so that `_find_at` needn't wait for each lookup
            for proxy_target in proxy_targets:
                if proxy_target in seen or len(seen) > _MAX_PROXY_TARGETS:
                    continue
                if device := self._find_at(proxy_target):
                    return device
                seen.add(proxy_target)
                unsearched.append(proxy_target)
        return None

    def _locate_all(self, targets: Iterable[Target]) -> None:
        """Fill the caches for many targets at once, so that the timeouts of a dead resolver don't add up."""
        new_targets = [target for target in targets if target not in self._configurations]
        with ThreadPoolExecutor(_MAX_LOOKUPS) as pool:
            list(pool.map(self._locate, new_targets))

    def _locate(self, target: Target) -> _Endpoint:
        """Return where ssh would connect for `target`, according to its configuration and the DNS."""
        configuration = self._read_configuration(target)
        alias = _normalise(target.destination)
        hostname = _normalise(configuration.get("hostname", alias))
        key_alias = _normalise(configuration.get("hostkeyalias", alias))
        return _Endpoint(
            hostname=hostname,
            port=configuration.get("port", ""),
            proxy=_get_proxy(configuration),
            addresses=self._resolve(hostname),
            names=frozenset((alias, hostname, key_alias)),
            fixed_channels=frozenset(_list_fixed_channels(configuration)),
        )

    def _read_configuration(self, target: Target) -> Mapping[str, str]:
        """Return what `ssh -G` says, or nothing if that fails, in which case no login works either."""
        if target not in self._configurations:
            try:
                # This connection is never opened, so it needs neither a directory for its socket nor jump hosts.
                connection = Connection(target, directory="", jump_hosts={})
                self._configurations[target] = connection.configuration
            except (Unresponsive, CommandError):
                self._configurations[target] = {}
        return self._configurations[target]

    def _resolve(self, hostname: str) -> frozenset[Address]:
        """Return the addresses of a name, or the address that it is. Each name is only looked up once."""
        if hostname not in self._addresses:
            try:
                addresses = [_parse_address(hostname)]
            except ValueError:
                addresses = [_parse_address(text) for text in paths.look_up(hostname)]
            self._addresses[hostname] = frozenset(addresses)
        return self._addresses[hostname]


def _list_targets(device: DistrustedDevice) -> Iterator[Target]:
    """Yield every ssh destination that may lead to a distrusted host: its login, its name, and its other names and
    addresses."""
    if device.login and not device.login.is_local:
        yield Target(device.login.destination)
    for host in (device.name, *device.hosts):
        if _HOST_NAME.fullmatch(host):
            yield Target(host)


def _list_proxy_targets(target: Target, configuration: Mapping[str, str]) -> Iterator[Target]:
    """Yield the jump host of `target`, or else every word of its proxy that could be a host on the way there."""
    if jump_host := find_jump_host(configuration):
        yield jump_host
        return

    alias = Login(target.destination).host
    hostname = configuration.get("hostname", alias)
    proxy = _get_proxy(configuration).replace("%h", hostname).replace("%n", alias)
    for host in _list_possible_hosts(proxy):
        if host not in (alias, hostname):  # the target itself is not on the way
            yield Target(host)


def _list_possible_hosts(command: str) -> Iterator[str]:
    """Yield whatever could be a host name or an address in a command, which excludes options, paths and ports."""
    for word in _HOST_NAME.findall(_NOT_A_HOST.sub(" ", command)):
        try:
            parts = [str(IPv6Address(word))]
        except ValueError:
            parts = word.split(":")  # as in HOST:PORT
        for part in parts:
            if part and not part.isdigit():
                yield part


def _list_fixed_channels(configuration: Mapping[str, str]) -> Iterator[str]:
    """Yield the ssh settings that decide where a connection ends, whatever its host name is.

    Those are a ControlPath and a ProxyCommand without a token for the host, such as %h. Two logins that share one may
    reach the same machine.
    """
    for option in ("controlpath", "proxycommand"):
        value = configuration.get(option, "")
        if value and not re.search("%[hnkC]", value):
            yield value


def _get_proxy(configuration: Mapping[str, str]) -> str:
    return configuration.get("proxyjump") or configuration.get("proxycommand") or ""


def _normalise(destination: str) -> str:
    """Return the host of an ssh destination, in lower case and without a trailing dot."""
    return Login(destination).host.lower().removesuffix(".")


def _may_be_same_name(first: str, second: str) -> bool:
    """Return whether two host names are equal, apart from a domain that a jump host's resolver may add."""
    return first == second or first == second.partition(".")[0] or second == first.partition(".")[0]


def _parse_address(text: str) -> Address:
    """Parse an address into a form that can be compared: without an IPv6 zone, and with ::ffff:a.b.c.d as IPv4. Raises
    ValueError."""
    address = ip_address(text.partition("%")[0])
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address
