"""Making the helper's peers the wanted ones. mesh/peers/installed_peers.py decides which requests that takes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from wesher.agent.helper.client import HelperClient, HelperRefused
from wesher.agent.helper.session import HelperSession
from wesher.agent.mesh.peers.installed_peers import InstalledPeers, Statuses
from wesher.warden.protocol import MAX_PEER_RECORDS, Peer
from wesher.warden.rules import PeerVerdict

log = logging.getLogger("agent")


class PeerInstaller:
    """Sends the helper the requests that turn its peers into the wanted ones.

    The methods must not run at the same time, and raise HelperGone if the connection is lost. `on_repaired` is called
    when an audit has found peers that another program has changed, or a tunnel that is routed through itself."""

    def __init__(self, helper: HelperClient, session: HelperSession, on_repaired: Callable[[], None]) -> None:
        self._helper = helper
        self._installed = InstalledPeers(session.pinned, session.active_peers.values(), session.keys_on_device)
        self._on_repaired = on_repaired
        self._is_listing_stale = False  # a request has failed, and the helper may have dropped its peer

    def is_active(self, key: bytes) -> bool:
        return key in self._installed.active

    async def install(self, wanted: Sequence[Peer]) -> list[PeerVerdict]:
        """Drop the peers that aren't `wanted`, and set the wanted ones that are new, changed or were refused before.
        Return the helper's verdict on each of `wanted`, in the same order.

        If a request fails, the remaining ones are still sent, and then the first HelperRefused is raised."""
        if self._is_listing_stale:  # a request has failed, so ask the helper which peers it still has
            await self.notice_drops()
        statuses = await self._review_endpoints(wanted)

        failures = await self._drop_unwanted(wanted)

        verdicts: dict[bytes, PeerVerdict] = {}
        changed = self._installed.list_changed(wanted)
        for start in range(0, len(changed), MAX_PEER_RECORDS):
            batch = changed[start : start + MAX_PEER_RECORDS]
            verdicts |= await self._set(batch, statuses, failures)  # appends its errors to `failures`
        if failures:
            raise failures[0]

        # An unchanged peer wasn't sent and has no new verdict. The helper has accepted it earlier.
        return [verdicts.get(peer.public_key, PeerVerdict.ACCEPTED) for peer in wanted]

    async def notice_drops(self) -> bool:
        """Return whether the helper has dropped peers by itself, which the next `install` then sends again."""
        self._is_listing_stale = False
        return self._installed.keep_only(await self._helper.read_active_keys())

    async def audit(self) -> bool:
        """Remove what WireGuard shouldn't have, and return whether the next `install` has something to put right."""
        with suppress(HelperRefused):  # the next audit tries again
            findings = self._installed.audit(await self._helper.read_counters())
            if findings.labels:
                log.warning("repaired: %s", ", ".join(findings.labels))
                self._on_repaired()
            for key in sorted(findings.foreign):
                await self._drop(key)
            return bool(findings.looping or findings.damaged or findings.astray)
        return False

    async def _review_endpoints(self, wanted: Sequence[Peer]) -> Statuses:
        """Read WireGuard's peer statuses, and count each peer whose endpoint needs repair as changed.

        Return the statuses. They are empty if no request depends on them, or if the helper can't read them."""
        statuses: Statuses = {}
        if self._installed.needs_statuses(wanted):
            with suppress(HelperRefused):  # the next audit finds the endpoints that need repair
                statuses = await self._helper.read_counters()
                self._installed.review_endpoints(wanted, statuses)
        return statuses

    async def _drop_unwanted(self, wanted: Sequence[Peer]) -> list[HelperRefused]:
        """Drop each installed peer that isn't `wanted`, and return the errors of the requests that have failed."""
        failures: list[HelperRefused] = []
        for key in self._installed.list_unwanted(wanted):
            try:
                await self._drop(key)
            except HelperRefused as refusal:
                failures.append(refusal)
                self._on_request_failed([key])
        return failures

    async def _set(
        self, peers: Sequence[Peer], statuses: Statuses, failures: list[HelperRefused]
    ) -> dict[bytes, PeerVerdict]:
        """Set the peers, and return the verdicts by public key.

        If the request fails, each peer gets one of its own, so that a single bad one can't hold up the others. A peer
        that fails even then has no verdict, and its error is added to `failures`."""
        try:
            return await self._set_in_one_request(peers, statuses)
        except HelperRefused as refusal:
            self._on_request_failed(peer.public_key for peer in peers)
            if len(peers) == 1:
                failures.append(refusal)
                return {}

        verdicts: dict[bytes, PeerVerdict] = {}
        for peer in peers:
            verdicts |= await self._set([peer], statuses, failures)
        return verdicts

    async def _set_in_one_request(self, peers: Sequence[Peer], statuses: Statuses) -> dict[bytes, PeerVerdict]:
        """Set the peers, record which ones the helper has accepted, and return the verdicts by public key."""
        prepared_peers = [self._installed.prepare(peer, statuses) for peer in peers]
        verdicts = await self._helper.set_peers(*prepared_peers)

        verdicts_by_key = {}
        for peer, verdict in zip(peers, verdicts, strict=True):
            verdicts_by_key[peer.public_key] = verdict
            if verdict is PeerVerdict.ACCEPTED:
                self._installed.on_set(peer)
            else:
                self._installed.on_dropped(peer.public_key)
        return verdicts_by_key

    async def _drop(self, key: bytes) -> None:
        await self._helper.drop_peer(key)
        self._installed.on_dropped(key)

    def _on_request_failed(self, keys: Iterable[bytes]) -> None:
        """Note that the state of these peers is unknown, because the helper may have carried out part of a request."""
        for key in keys:
            self._installed.on_failed(key)
        self._is_listing_stale = True
