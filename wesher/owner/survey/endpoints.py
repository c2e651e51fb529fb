"""Find a node's guest-endpoint, and test whether devices can connect to it.

The *guest-endpoint* is the address or name, with a port, at which guests connect to their hub. To test it, the hub
briefly admits a throwaway peer (admin/rpc/probes.py), and this computer shakes hands with each address of the endpoint.
Merely comparing those addresses with the hub's own would misjudge a floating IP address, and miss a closed port. The
peer is new each time, because a permanent one would also get an answer from a machine that the hub has replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from wesher.common.admission.encoding import encode_key
from wesher.common.config.guests import DOMAIN
from wesher.common.config.options import Contact, is_dns_name, parse_contact
from wesher.common.mesh_file.guests import DEFAULT_GUEST_PORT
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import AdmitProbe, DismissProbe, Done, Facts, ProbeAdmission
from wesher.common.wire.endpoint import is_private
from wesher.owner import process, terminal
from wesher.owner.fleet.endpoints import EndpointCheck, Result, name_guests
from wesher.owner.remote import handshake, paths
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import Host, HostError
from wesher.owner.signing.record import OwnerRecord

_MAX_ADDRESSES: Final = 4
"""How many addresses of the endpoint are tried, and as many again of the node's login. Even if all are silent, the test
ends within the probe's lifetime."""


def find_endpoint(host: Host, facts: Facts, record: OwnerRecord) -> Contact:
    """Return a guest-endpoint for a new hub, which is the first of these that we have:

    1. The public address that the hub reports, if it has just one and is this computer. We don't take that from any
       other node, which could send the guests anywhere.
    2. The public address or the name to which ssh connects, unless it goes through a jump host.
    3. The address that the user has last passed to --at for this node, which is in their `record`.

    Raises CommandError if we have none.
    """
    port = facts.guest_interface.port if facts.guest_interface else DEFAULT_GUEST_PORT
    if host.login.is_local and len(facts.public_addresses) == 1:
        return Contact(str(facts.public_addresses[0]), port)
    if host.public_address:
        return Contact(host.public_address, port)

    hostname = host.configuration.get("hostname", "")
    if hostname and not host.proxy:
        ipv4_addresses = [address for address in _resolve(hostname) if address.version == 4]
        if ipv4_addresses and not is_private(ipv4_addresses[0]):
            return Contact(hostname if is_dns_name(hostname) else str(ipv4_addresses[0]), port)

    node_key = facts.running.public_key if facts.running else None
    if node_key and (contact := record.find_contact(encode_key(node_key))):
        return Contact(parse_contact(contact).host, port)
    raise CommandError(f"cannot tell where devices reach {host.name}; pass its public address or name to --endpoint")


def is_inside_mesh(endpoint: Contact, inventory: Inventory) -> bool:
    """Return whether an endpoint is an address or a name that a device only reaches once it has its tunnel."""
    try:
        return paths.is_in_mesh(ip_address(endpoint.host), inventory)
    except ValueError:
        return endpoint.host.lower().removesuffix(".").endswith(f".{DOMAIN}")


def verify_endpoints(session: Session, inventory: Inventory, nodes: Iterable[str]) -> bool:
    """Test the endpoints of these nodes, and tell the user the results. Return False if guests certainly can't connect.

    This raises no CommandError and sets no host aside, so it can follow any change.
    """
    checks = check_endpoints(session, inventory, nodes)
    for name, check in checks.items():
        if check.result in (Result.ANSWERS, Result.UNCHECKED):
            terminal.say(f"{name}: {check.text}")
        else:
            terminal.warn(f"{name}: {check.text}")
        terminal.quote(name, check.remarks)
    return not any(check.is_failure for check in checks.values())


def check_endpoints(session: Session, inventory: Inventory, nodes: Iterable[str]) -> dict[str, EndpointCheck]:
    """Return a result for each of these nodes that has guests in the file, even if the session can't reach it."""
    hubs = [name for name in nodes if inventory.list_guests_of(name)]
    testable = [name for name in hubs if name in session.working]
    activity = "testing its guest-endpoint"

    def check(host: Host) -> EndpointCheck:
        with terminal.track(host.name, activity):
            return _EndpointTest(host, inventory, session.is_avoided).run()

    terminal.announce(testable, activity)
    checks, failures = session.try_each(check, testable)

    for name in hubs:
        endpoint = inventory.guest_nets[name].endpoint
        if name in failures:
            checks[name] = _leave_unchecked(endpoint, "the node did not take part", failures[name].lines)
        elif name not in checks:
            checks[name] = _leave_unchecked(endpoint, "that takes a working login")
    return {name: checks[name] for name in hubs}


def _leave_unchecked(endpoint: Contact, reason: str, remarks: Sequence[str] = ()) -> EndpointCheck:
    return EndpointCheck(Result.UNCHECKED, f"the guest-endpoint {endpoint} was not checked, because {reason}", remarks)


@dataclass(eq=False)
class _EndpointTest:
    """The test of one hub's guest-endpoint. It sorts the addresses that it tries into `_answering`, `_silent` and
    `_skipped`.

    `is_avoided` tells whether a name or an address may lead to a device that the command is locking out. A thief may be
    waiting there, so it must be sent nothing.
    """

    host: Host
    inventory: Inventory
    is_avoided: Callable[[str], bool]
    _probe: handshake.Probe = field(default_factory=handshake.Probe)
    _answering: list[Address] = field(default_factory=list)
    _silent: list[Address] = field(default_factory=list)
    _skipped: dict[Address, str] = field(default_factory=dict)  # with the reason for each

    @property
    def _endpoint(self) -> Contact:
        return self.inventory.guest_nets[self.host.name].endpoint

    @property
    def _guests(self) -> str:
        """The words by which a message refers to the hub's guests."""
        return name_guests(self.inventory, self.host.name)

    def run(self) -> EndpointCheck:
        """Test whether the node's endpoint answers a WireGuard handshake from this computer, and return the result.

        We shake hands as a throwaway peer, the probe, which the node admits for the length of the test. Raises
        HostError if the request to admit the probe fails.
        """
        if is_inside_mesh(self._endpoint, self.inventory):
            text = (
                f"the guest-endpoint {self._endpoint} is inside the mesh, which cuts off {self._guests}; change it to "
                "the node's public address or name, in the mesh file and on each device"
            )
            return EndpointCheck(Result.WRONG_ADDRESS, text)
        if self.is_avoided(self._endpoint.host):
            return _leave_unchecked(self._endpoint, "it may lead to a host that is being locked out")

        addresses = _resolve(self._endpoint.host)
        login_addresses = [address for address in self._list_login_addresses() if address not in addresses]

        request = AdmitProbe(public_key=self._probe.public_key, preshared_key=self._probe.preshared_key)
        admission = self.host.ask(request, ProbeAdmission)
        node_key = admission.public_key
        if node_key is None:  # the node only reports a key if its interface for guests is up
            text = (
                f"its interface for guests is down or missing, which cuts off {self._guests}; run: wesher-owner apply"
            )
            return EndpointCheck(Result.NOT_SERVED, text)

        try:
            if admission.port != self._endpoint.port:
                text = f"it does not serve the port of the guest-endpoint {self._endpoint} yet; run: wesher-owner apply"
                return EndpointCheck(Result.NOT_SERVED, text)
            if self.inventory.guest_nets[self.host.name].key not in (None, node_key):
                return EndpointCheck(Result.NOT_SERVED, "it lacks the guest-key in the file; run: wesher-owner apply")

            self._try_addresses(node_key, addresses)
            if any(address in self._silent for address in addresses):
                # Either the port is closed, or the endpoint leads to another machine. To tell which, also try the
                # addresses at which ssh reaches the node.
                self._try_addresses(node_key, login_addresses)
        finally:
            with suppress(HostError):  # if this fails, a timer on the node removes the probe
                self.host.ask(DismissProbe(public_key=self._probe.public_key), Done)
        return self._judge(addresses)

    def _list_login_addresses(self) -> list[Address]:
        """Return the addresses at which ssh reaches the node. If ssh goes through a proxy, the private ones are left
        out, because they belong to the proxy's network and may lead elsewhere from this computer."""
        hostname = self.host.configuration.get("hostname", "")
        if not hostname:
            return []
        addresses = _resolve(hostname)
        if self.host.proxy:
            return [address for address in addresses if not is_private(address)]
        return addresses

    def _try_addresses(self, node_key: bytes, addresses: Iterable[Address]) -> None:
        """Shake hands with each address that can be tested from here, and note why any other is skipped."""
        for address in addresses:
            # Our packets would go through the mesh if either end is a mesh address. This computer sends from such an
            # address if a subnet route or an exit node covers the destination.
            source = paths.find_source_address(address)
            if process.cancelled.is_set():
                self._skipped[address] = "the command was interrupted"
            elif self.is_avoided(str(address)):
                self._skipped[address] = f"{address} may be a host that is being locked out"
            elif any(paths.is_in_mesh(end, self.inventory) for end in (address, source) if end):
                self._skipped[address] = f"this computer reaches {address} through the mesh, unlike a guest"
            else:
                try:
                    if handshake.shake_hands(self._probe, node_key, address, self._endpoint.port):
                        self._answering.append(address)
                    else:
                        self._silent.append(address)
                except OSError:
                    self._skipped[address] = f"this computer has no route to {address}"

    def _judge(self, addresses: Collection[Address]) -> EndpointCheck:
        """Return the result for the endpoint, once `_try_addresses` has sorted each of its `addresses` into
        `_answering`, `_silent` or `_skipped`.

        If one is silent, and only then, those also hold the addresses at which ssh reaches the node.
        """
        endpoint = self._endpoint
        if not addresses:
            text = (
                f"the guest-endpoint {endpoint} does not resolve on this computer, so {self._guests} may be cut off; "
                "if it has a typo, correct it in the mesh file and on each device"
            )
            return EndpointCheck(Result.SILENT, text)

        silent = [address for address in addresses if address in self._silent]
        if silent:
            is_partial = any(address in self._answering for address in addresses)
            return self._judge_silence(silent[0], is_partial=is_partial)

        skip_reasons = [self._skipped[address] for address in addresses if address in self._skipped]
        # From here on, each address has either answered or been skipped.
        are_all_skipped = not self._answering
        if are_all_skipped:
            return _leave_unchecked(endpoint, skip_reasons[0])
        if self.host.login.is_local:
            text = f"the guest-endpoint {endpoint} answers on the node itself, but was not checked from outside"
            return EndpointCheck(Result.UNCHECKED, text)
        if skip_reasons:
            text = f"the guest-endpoint {endpoint} answers at {self._answering[0]}, but was only partly checked"
            return EndpointCheck(Result.UNCHECKED, f"{text}, because {skip_reasons[0]}")
        return EndpointCheck(Result.ANSWERS, f"the guest-endpoint {endpoint} answers a handshake from this computer")

    def _judge_silence(self, silent: Address, *, is_partial: bool) -> EndpointCheck:
        """Return the result for an endpoint whose address `silent` doesn't answer.

        `is_partial` means that another of the endpoint's addresses does answer.

        The result is WRONG_ADDRESS if the node answers at some other address, and there is no harmless explanation for
        the difference. Otherwise it is SILENT. That other address is one of the endpoint's, or one that ssh uses.
        """
        place = f"the guest-endpoint {self._endpoint}"
        if str(silent) != self._endpoint.host:
            place += f" ({silent})"

        if not self._answering:
            text = (
                f"{place} does not answer a handshake, so {self._guests} may be cut off; either UDP port "
                f"{self._endpoint.port} is closed or leads elsewhere, or this computer's network blocks it"
            )
            return EndpointCheck(Result.SILENT, text)

        explanations = []
        for answering in self._answering:
            explanation = _find_harmless_explanation(silent, answering, is_partial=is_partial)
            if explanation is None:
                effect = "can cut off" if is_partial else "cuts off"
                text = (
                    f"it answers a handshake at {answering}, but not at {place}, which {effect} {self._guests}; point "
                    "that address or name at this node, or change guest-endpoint"
                )
                return EndpointCheck(Result.WRONG_ADDRESS, text)
            explanations.append(explanation)

        text = f"it answers a handshake at {self._answering[0]}, but not at {place}, so {self._guests} may be cut off"
        return EndpointCheck(Result.SILENT, f"{text}, unless {explanations[0]}")


def _find_harmless_explanation(silent: Address, answering: Address, *, is_partial: bool) -> str | None:
    """Return a reason why the address `silent` may work for the guests, although this computer only gets an answer at
    `answering`. Return None if there is no such reason.

    `is_partial` means that at least one of the endpoint's addresses answers.
    """
    if is_private(answering) and not is_private(silent):
        return "the router only forwards that port from outside"
    if is_partial and silent.version != answering.version:
        return f"only this computer's IPv{silent.version} is at fault"
    return None


def _resolve(name: str) -> list[Address]:
    """Return the first few addresses of a name, or the address that it is."""
    try:
        return [ip_address(name)]
    except ValueError:
        addresses = []
        for text in paths.look_up(name):
            without_zone, _, _ = text.partition("%")
            addresses.append(ip_address(without_zone))
        return list(dict.fromkeys(addresses))[:_MAX_ADDRESSES]
