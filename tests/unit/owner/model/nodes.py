"""The fake hosts of the model: what can go wrong on one, and what gets through it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cache
from ipaddress import ip_address, ip_network
from itertools import count, product
from typing import Any, Final

from nacl.public import PrivateKey

from privhelper.bounds import Address
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost
from tests.unit.owner.model.edits import make_guest_key
from tests.unit.owner.model.expiry import DAY_S, NEVER
from tests.unit.owner.model.meaning import PUBLIC_ADDRESSES, SERVICES, Device, Right, Served, allows
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.policy.method import Method
from wesher.common.rpc import protocol
from wesher.launcher.helper import reload
from wesher.owner.process import Outcome


class Trouble(Enum):
    HUNG_AGENT = auto()  # also after a restart
    NO_SSH = auto()  # asleep or switched off, as far as a login can tell
    FALLS_ASLEEP = auto()  # when it is about to change something
    FULL_DISK = auto()
    SLOW_CLOCK = auto()  # by a month
    REFUSES_RULES = auto()  # its running helper does
    HELPER_DIES = auto()  # once it has loaded new rules, and before it has said so
    DROPS_CHANGES = auto()  # root lies from here on: it answers "done", and does nothing
    INVENTS_REVOCATIONS = auto()
    INVENTS_A_LOGIN = auto()  # it says that every login comes from a guest


_ROUTERS_ADDRESS: Final = ip_address("45.33.1.1")
_LINK_NUMBERS: Final = count()

LIES: Final = (Trouble.DROPS_CHANGES, Trouble.INVENTS_REVOCATIONS, Trouble.INVENTS_A_LOGIN)


@dataclass(eq=False)
class Node(FakeHost):
    trouble: Trouble | None = None
    slandered: Sequence[Device] = ()  # the guests that it lies about
    promised: Method | None = None  # in its last plan

    advertised_address: Address = _ROUTERS_ADDRESS
    can_reload: bool = True
    handshake_at: int = 1

    @property
    def link_key(self) -> str:
        """The public key of the guests' link, or "" if there is none."""
        return _derive_public_key(self.guest_key) if self.guest_key else ""

    @property
    def is_silent(self) -> bool:
        return self.trouble in (Trouble.HUNG_AGENT, Trouble.NO_SSH)

    @property
    def is_agent_hung(self) -> bool:
        return self.trouble is Trouble.HUNG_AGENT

    @property
    def is_disk_full(self) -> bool:
        return self.trouble is Trouble.FULL_DISK

    def sync_record(self) -> bool:
        """traffic.py writes the record, with the recorder's real code."""
        return self.is_recording

    def make_link_key(self) -> str:
        return make_guest_key(next(_LINK_NUMBERS))

    def read_clock(self, now: float) -> float:
        return now - 30 * DAY_S if self.trouble is Trouble.SLOW_CLOCK else now

    def reload(self, settings: Mapping[str, str]) -> None:
        if self.trouble is Trouble.REFUSES_RULES:
            raise reload.ReloadFailed("the helper cannot load the new rules")
        super().reload(settings)
        if self.trouble is Trouble.HELPER_DIES:
            raise reload.ReloadFailed("the helper has exited")

    def list_served(self) -> list[Served]:
        """Return the guests that get through both WireGuard and the firewall."""
        if not self.forwarding:
            return []

        served = []
        for guest in self.forwarding.guests:
            if (self.peers or {}).get(guest.public_key) == str(ip_network(guest.address)):
                device = Device(guest.name, guest.public_key, str(guest.address))
                served.append(Served(self.name, device, [*map(str, guest.reach)]))
        return served

    def list_exit_rights(self) -> set[Right]:
        """Return what the served guests reach through this node's exit, at the other nodes' public addresses."""
        if not self.forwarding:
            return set()
        keys = {served.device.key for served in self.list_served()}
        guests = [guest for guest in self.forwarding.guests if guest.has_exit and guest.public_key in keys]

        rights = set()
        for guest, (node, address), (port, transport) in product(guests, PUBLIC_ADDRESSES.items(), SERVICES):
            entries = [entry for entry in self.forwarding.exit_filter.entries if str(entry.address) == address]
            is_open = all(
                allows(entry.allow.split(","), guest.name, port, transport) or (port, port) in entry.public_ports
                for entry in entries
            )
            if is_open and node != self.name:
                rights.add(Right(guest.public_key, address, port, transport))
        return rights

    def read_expiries(self) -> dict[str, float]:
        """Return the time by its own clock from which the firewall drops each served guest's packets."""
        served = {guest.device.key for guest in self.list_served()}
        guests = self.forwarding.guests if self.forwarding else ()
        return {guest.public_key: guest.expires_at or NEVER for guest in guests if guest.public_key in served}

    def _run_command(self, words: list[str], data: bytes) -> Outcome:
        if self.trouble is Trouble.HUNG_AGENT and words[:2] in (["wesher", "upgrade"], ["wesher", "leave"]):
            return Outcome(1, b"", "wesher: error: no answer from the agent\n")
        return super()._run_command(words, data)

    def run(self, words: list[str], data: bytes) -> Outcome:
        if self.trouble is Trouble.FALLS_ASLEEP and is_change(data):
            self.trouble = Trouble.NO_SSH
        if self.trouble is Trouble.NO_SSH:
            return TIMED_OUT
        outcome = super().run(words, data)
        if "SSH_CONNECTION" in words[-1]:
            return outcome._replace(output=self._describe_login())
        return outcome

    def _describe_login(self) -> bytes:
        if self.ssh_connection:
            return f"{self.ssh_connection}\n".encode()
        if self.trouble is Trouble.INVENTS_A_LOGIN and self.slandered:
            return f"{self.slandered[0].address} 40000 {self.address} 22\n".encode()
        for login in self.clients:
            return f"{login.address} 40000 {login.local} {login.port}\n".encode()
        return b"198.51.100.9 40000 45.33.1.9 22\n"

    def handle(self, request: Any) -> object:
        if self.trouble is Trouble.DROPS_CHANGES and is_change(protocol.encode(request)):
            return protocol.Done()

        old_settings, old_restarts = self.settings, self.restarts
        answer = super().handle(request)

        if isinstance(answer, protocol.Done):
            self._check_is_done(request)
        if isinstance(answer, protocol.Done) and isinstance(request, protocol.Apply):
            self._check_method(request, old_settings, has_restarted=self.restarts > old_restarts)
        if isinstance(answer, protocol.SettingsReview):
            self.promised = answer.method
        if isinstance(answer, protocol.Facts) and self.trouble is Trouble.INVENTS_REVOCATIONS:
            keys = tuple(parse_public_key(device.key) for device in self.slandered)
            return replace(answer, retired=replace(answer.retired, keys=keys))
        return answer

    def _check_is_done(self, request: Any) -> None:
        """No step answers "done" for work that it has skipped."""
        keys = {served.device.key for served in self.list_served()}
        if isinstance(request, protocol.ServeGuests):
            assert keys == {encode_key(guest.public_key) for guest in request.guests}
        elif isinstance(request, protocol.Apply) and self.is_joined:
            assert all(self.settings.get(variable, "") == value for variable, value in request.values)
        elif isinstance(request, protocol.EraseGuestKey):
            assert self.link_key != encode_key(request.public_key)
        elif isinstance(request, protocol.FilterExit) and keys:
            assert self.forwarding.exit_filter == request.exit_filter
        elif hasattr(request, "keys"):
            assert keys.isdisjoint(map(encode_key, request.keys))

    def _check_method(self, request: protocol.Apply, old_settings: Mapping[str, str], *, has_restarted: bool) -> None:
        """A node does as it has said, only restarts in its turn, and never for a change among its rules and guests."""
        if self.trouble in (Trouble.REFUSES_RULES, Trouble.HELPER_DIES):  # closing then falls back on a restart
            return
        assert has_restarted is self.promised.restarts
        assert request.may_restart or not has_restarted

        changed = {name for name in BY_VARIABLE if old_settings.get(name, "") != self.settings.get(name, "")}
        changed.discard("WESHER_ALIASES")  # which never take one
        keeps_guest_nets = _list_guest_nets(old_settings) == _list_guest_nets(self.settings)
        if changed <= {"WESHER_ALLOW", "WESHER_GUESTS"} and keeps_guest_nets:
            assert not has_restarted or not all(old_settings.get(name) and self.settings.get(name) for name in changed)


@cache
def _derive_public_key(private_key: bytes) -> str:
    return encode_key(bytes(PrivateKey(private_key).public_key))


def _list_guest_nets(settings: Mapping[str, str]) -> set[str]:
    """Return the accepted subnets in which a node admits a guest. It restarts for the first one and for the last."""
    nets = re.findall(r"[\d.]+/\d+", settings.get("WESHER_ACCEPT_ROUTES", ""))
    guests = re.findall(r"=([\d.]+)", settings.get("WESHER_GUESTS", ""))
    return {net for net in nets if any(ip_address(guest) in ip_network(net) for guest in guests)}


def is_change(data: bytes) -> bool:
    """Return whether this input is a request that changes something. A probe must not."""
    harmless = (b"Get", b"Ask", b"Search", b"Invite", b"AdmitProbe", b"DismissProbe")
    return data.startswith(b"wesher-rpc/1 ") and not data.split()[1].startswith(harmless)


def list_announced_guests(data: bytes) -> list[Device]:
    """Return the guests that this input tells a node to record."""
    if not data.startswith(b"wesher-rpc/1 RememberGuests "):
        return []
    guests = protocol.decode(data, protocol.RememberGuests).guests
    return [Device(guest.name.raw, encode_key(guest.public_key), str(guest.address)) for guest in guests]
