"""Making the helper's peers the wanted ones. mesh/installed_peers.py decides which requests that takes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from privhelper.protocol import MAX_PEER_RECORDS, Peer
from privhelper.rules import PeerVerdict
from wesher.agent.mesh.installed_peers import InstalledPeers, Statuses
from wesher.agent.tunnels.helper_client import HelperClient, HelperRefused
from wesher.agent.tunnels.session import HelperSession

log = logging.getLogger("agent")


class PeerInstaller:
    """Its methods must not run at the same time, and raise HelperGone. `on_repaired` is called when an audit has found
    that another program was at work, or a loop."""

    def __init__(self, helper: HelperClient, session: HelperSession, on_repaired: Callable[[], None]) -> None:
        self._helper = helper
        self._installed = InstalledPeers(session.pinned, session.active_peers.values(), session.keys_on_device)
        self._on_repaired = on_repaired
        self._is_listing_stale = False  # a request has failed, and the helper may have dropped its peer

    def is_active(self, key: bytes) -> bool:
        return key in self._installed.active

    async def install(self, wanted: Sequence[Peer]) -> list[PeerVerdict]:
        """Send what has changed and what was refused before, and return the verdict on each of `wanted`. If requests
        fail, the others are still sent, and the first HelperRefused is raised."""
        installed = self._installed
        failures: list[HelperRefused] = []
        if self._is_listing_stale:
            await self.notice_drops()
        statuses: Statuses = {}
        if installed.needs_statuses(wanted):
            with suppress(HelperRefused):  # the next audit makes up for it
                statuses = await self._helper.read_counters()
                installed.review_endpoints(wanted, statuses)
        for key in installed.list_unwanted(wanted):
            with self._collecting(failures, key):
                await self._drop(key)

        verdicts: dict[bytes, PeerVerdict] = {}
        changed = installed.list_changed(wanted)
        for start in range(0, len(changed), MAX_PEER_RECORDS):
            verdicts |= await self._set(changed[start : start + MAX_PEER_RECORDS], statuses, failures)
        if failures:
            raise failures[0]
        return [verdicts.get(peer.public_key, PeerVerdict.ACCEPTED) for peer in wanted]

    async def notice_drops(self) -> bool:
        """Return whether the helper has dropped peers by itself, which the next `install` then sends again."""
        self._is_listing_stale = False
        return self._installed.keep_only(await self._helper.read_active_keys())

    async def audit(self) -> bool:
        """Remove what WireGuard shouldn't have, and return whether the next `install` has something to put right."""
        with suppress(HelperRefused):  # the next audit tries again
            found = self._installed.audit(await self._helper.read_counters())
            if found.labels:
                log.warning("repaired: %s", ", ".join(found.labels))
                self._on_repaired()
            for key in sorted(found.foreign):
                await self._drop(key)
            return bool(found.looping or found.damaged or found.astray)
        return False

    async def _set(
        self, peers: Sequence[Peer], statuses: Statuses, failures: list[HelperRefused]
    ) -> dict[bytes, PeerVerdict]:
        """Return the verdicts by public key. If the request fails, each peer gets one of its own, so that a single bad
        one can't hold up the others."""
        installed, keys = self._installed, [peer.public_key for peer in peers]
        with self._collecting(failures if len(peers) == 1 else [], *keys):
            verdicts = await self._helper.set_peers(*(installed.prepare(peer, statuses) for peer in peers))
            for peer, verdict in zip(peers, verdicts, strict=True):
                if verdict is PeerVerdict.ACCEPTED:
                    installed.on_set(peer)
                else:
                    installed.on_dropped(peer.public_key)
            return dict(zip(keys, verdicts, strict=True))
        found: dict[bytes, PeerVerdict] = {}
        for peer in peers if len(peers) > 1 else ():
            found |= await self._set([peer], statuses, failures)
        return found

    async def _drop(self, key: bytes) -> None:
        await self._helper.drop_peer(key)
        self._installed.on_dropped(key)

    @contextmanager
    def _collecting(self, failures: list[HelperRefused], *keys: bytes) -> Iterator[None]:
        try:
            yield
        except HelperRefused as refusal:
            failures.append(refusal)
            for key in keys:
                self._installed.on_failed(key)
            self._is_listing_stale = True
