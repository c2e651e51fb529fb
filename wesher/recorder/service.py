"""The recorder's readings, and how it accounts for the time in which it didn't run.

systemd starts the recorder before the tunnels, stops it after them, and restarts it whenever the agent restarts. So it
reads its settings only once; only the access rules and the guests can change while it runs. The time between two runs
is a gap, unless the last one has ended in good order, and either:

- the kernel has gone on counting, because systemd has kept our table's socket, and nobody has taken its counts, or
- there were no tunnels in between. There were none at the end, there are none now, and no helper has started since.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from typing import Final

from privhelper.netlink import Netlink, connect
from wesher.admin.connections import files
from wesher.admin.connections.files import Moment, State
from wesher.admin.connections.identities import digest_rule, read_identities, read_own_guests
from wesher.admin.guests.tunnels import GuestTunnel
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.config.settings import Settings
from wesher.common.connections.entries import Gap, Seen, Surroundings, Visit
from wesher.common.host import clock
from wesher.common.host.files import read_text
from wesher.common.output import messages
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper_of_service
from wesher.gateway.roster import Roster
from wesher.recorder import surroundings
from wesher.recorder.counters import Counters, Flow, Scope, Stage
from wesher.recorder.guests import Lister
from wesher.recorder.ledger import HOUR_S, AnyEntry, Ledger
from wesher.recorder.reading import list_connections, list_visits
from wesher.warden.dumps import HostAddress, read_addresses

READING_INTERVAL_S: Final = 10
"""This is how exact the times are, and how much a power cut can lose."""


class Recorder:
    """Takes readings, and passes them to the ledger. The constructor takes the first, and raises OSError or ValueError
    if the record's state or the helper's names can't be read. Only a hub has a `lister`."""

    def __init__(
        self, instance: Instance, settings: Settings, counters: Counters, directory: str, lister: Lister | None
    ) -> None:
        self._instance = instance
        self._settings = settings
        self._counters = counters
        self._lister = lister
        self._identities = read_identities(settings, Roster())
        self._tunnels: Mapping[str, GuestTunnel] = {}
        self._warnings: set[str] = set()

        now = int(clock.wall())
        self._read_at = now
        self._hour_ends_at = clock.uptime() + HOUR_S
        self._scope: Scope | None = None

        earlier = files.read_state(directory)
        mark = self._read_mark()
        if earlier is not None and mark is not None:
            self._read_at = min(earlier.until, now)
            if earlier.surroundings is not None and not _has_guests_added_by_hand(earlier.surroundings):
                self._scope = _choose_scope(settings, Roster())  # the kernel has counted none of their networks

        self._ledger = Ledger(directory, earlier or State(since=now, until=now), log)
        if earlier is not None and (reason := self._explain_absence(earlier, mark)):
            self._ledger.add([Gap(reason=reason)], min(earlier.until, now), max(earlier.until, now))
        self.collect()
        self.save()
        self._ledger.expire(settings.parse("keep-connections"))

    def _explain_absence(self, earlier: State, mark: str | None) -> str:
        """Return why the time since the last run is a gap, or "" if it isn't."""
        if earlier.is_running:
            return "interrupted"
        is_counting = mark is not None and mark == earlier.counters_mark
        had_no_tunnels = earlier.helper_stamp is not None and earlier.helper_stamp == self._read_stamp_if_offline()
        return "" if is_counting or had_no_tunnels else "stopped"

    def collect(self) -> None:
        """Record what has happened since the last reading. A part that fails only leaves a gap."""
        entries: list[AnyEntry] = []
        before = self._identities
        roster = before.roster
        try:
            roster = read_own_guests(self._settings)
            if roster is not None and roster.guests:
                entries += self._list_visits(roster)
        except (OSError, ValueError) as error:
            self._warn_once(f"cannot read the guests' tunnels: {error}")
            entries.append(Gap(reason="guests"))

        try:
            self._identities = read_identities(self._settings, roster)
        except OSError as error:  # entries then only have addresses, because the earlier names may be wrong by now
            self._warn_once(f"cannot read the nodes' names: {error}")
            self._identities = replace(before, nodes={}, roster=roster)

        scope = _choose_scope(self._settings, roster)
        if self._scope is not None and not set(scope.subnets) <= set(self._scope.subnets):
            entries.append(Gap(reason="reach"))
        self._scope = scope

        active: Collection[Flow] = ()
        if not self._settings.allow:
            entries.append(Gap(reason="unfiltered"))
        else:
            try:
                tallies = self._counters.read(scope)
                entries += list_connections(tallies, before, self._identities)
                active = tallies[Stage.ACTIVE].counts
            except OSError as error:
                self._warn_once(f"the kernel cannot count connections: {error.strerror}; the access rules still apply")
                entries.append(Gap(reason="kernel"))

        helper = find_helper_of_service(self._instance.get_unit("privhelper"))
        if helper is not None and helper.settings["interface"] != self._settings.get_text("interface"):
            entries.append(Gap(reason="stopped"))  # we are watching the wrong interface

        moment = read_clocks()
        now = moment.wall
        is_clock_changed = self._ledger.note_time(moment)
        self._ledger.add(entries, min(self._read_at, now), max(self._read_at, now), active)
        self._read_at = now
        with suppress(OSError):
            self._counters.discard()

        self._note_surroundings()
        # The state says since when each rule has been in force, and no entry may join times from both clocks.
        if self._identities.policy is not before.policy or is_clock_changed:
            self.save()
        if clock.uptime() >= self._hour_ends_at:
            self._hour_ends_at = clock.uptime() + HOUR_S
            self._ledger.end_hour(now)
            self._ledger.expire(self._settings.parse("keep-connections"))

    def _list_visits(self, roster: Roster) -> list[Visit]:
        """Return the guests' visits since the last call. Raises OSError or ValueError."""
        if self._lister is None:
            raise OSError("the first guest has only just been added")
        earlier = self._tunnels
        self._tunnels = self._lister.read_tunnels()
        return list(list_visits(earlier, self._tunnels, roster))

    def _note_surroundings(self) -> None:
        """Store any change in them at once, since that is rare."""
        state = self._ledger.state
        earlier = state.surroundings
        try:
            addresses = [address.local for address in _read_host_addresses()]
        except OSError as error:
            self._warn_once(f"cannot read this host's addresses: {error.strerror}")
            latest = None
        else:
            seen = surroundings.list_sightings(self._identities, addresses, self._settings.list_subnets("routes"))
            latest = surroundings.update(earlier, seen, self._read_at, state.since)

        if latest != earlier:
            self._ledger.save_state(replace(state, surroundings=latest, is_running=True))

    def save(self) -> bool:
        """Write everything up to the last reading, and return whether that has worked."""
        return self._ledger.save(self._make_state())

    def _make_state(self) -> State:
        """Return the state as of the last reading. A clock that was wrong leaves no time in the future there."""
        until = self._read_at
        earlier = self._ledger.state
        in_force_since = {digest: min(since, until) for digest, since in earlier.rules}
        digests = map(digest_rule, self._identities.policy.grants)
        rules = tuple((digest, in_force_since.get(digest, until)) for digest in digests)

        accepted_since = {subnet: min(since, until) for subnet, since in earlier.routed_since}
        subnets = self._settings.list_subnets("accept-routes")
        routed_since = tuple((subnet, accepted_since.get(subnet, until)) for subnet in subnets)
        return State(
            since=min(earlier.since, until),
            until=until,
            rules=rules,
            routed_since=routed_since,
            surroundings=earlier.surroundings,
        )

    def stop(self, *, takes_reading: bool = True) -> None:
        """Take the last reading, and note that the record has ended in good order. Without that reading, the next
        recorder gets the counts since the one before, or else finds a gap."""
        helper_stamp = None
        if takes_reading:
            helper_stamp = self._read_stamp_if_offline()  # first, so that nothing can arrive after the reading
            self.collect()
        state = self._make_state()
        self._ledger.save(replace(state, is_running=False, counters_mark=self._read_mark(), helper_stamp=helper_stamp))

    def _read_mark(self) -> str | None:
        with suppress(OSError):  # `collect` reports that
            return self._counters.read_mark() or None
        return None

    def _read_stamp_if_offline(self) -> int | None:
        """Return a number that changes whenever a helper starts, or None if there may be tunnels now.

        Every helper with an owner reserves room in its file of blocked addresses, even one of an older release that
        runs without a recorder. That changes the file's ctime.
        """
        interface = self._settings.get_text("interface")
        with suppress(OSError):
            links = {index for index, name in socket.if_nameindex() if name in (interface, GUESTS_INTERFACE)}
            addresses = [address for address in _read_host_addresses() if not address.local.is_link_local]
            if not any(address.index in links for address in addresses):
                return os.stat(f"{self._settings.get_text('key-dir')}/{interface}.blocked").st_ctime_ns
        return None

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            messages.warn(text)


def log(line: str) -> None:
    print(line, flush=True)


def read_clocks() -> Moment:
    boot = read_text("/proc/sys/kernel/random/boot_id").strip()
    return Moment(wall=int(clock.wall()), uptime_s=int(clock.uptime()), boot=boot)


def _read_host_addresses() -> list[HostAddress]:
    """Raises OSError."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        return read_addresses(routing)


def _has_guests_added_by_hand(known: Surroundings) -> bool:
    return any(sighting.kind == Seen.GUEST and sighting.last is None for sighting in known.sightings)


def _choose_scope(settings: Settings, roster: Roster | None) -> Scope:
    scope = Scope(
        interface=settings.get_text("interface"),
        net=settings.parse("overlay-net"),
        cluster_port=settings.parse("cluster-port"),
        wireguard_port=settings.parse("wireguard-port"),
    )
    if roster is None:
        return scope._replace(counts_guests=False)
    # Even without guests, because the first may connect before we notice it.
    return scope._replace(
        subnets=[*settings.list_subnets("routes"), *roster.lans],
        name_server=roster.name_server,
        public_addresses=roster.public_addresses,
    )
