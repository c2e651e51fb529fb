"""Key rotation in a running agent. A change comes from a member or from a command, and is applied in four steps:

    1   the rules decide which keys the node holds (state/cluster_keys.py)
    2   the state file stores them
    3   gossip decrypts with them, passes on their records, and encrypts with the primary key once all members have it
    4   the metadata advertises them, last of all because members rely on an advertised key surviving a restart

If the disk is full, only step 4 is skipped, so the node still understands the others while it retries the write.

`wesher key rotate` calls `rotate_key`, waits until all members have the new key, and then calls `use_key`. Both are
idempotent, so running the command again on any node resumes an interrupted rotation. With `--key-file`, it calls
`replace_keys` instead.

A mesh with an owner never rotates its cluster key, because the key admits nobody there. Key records are neither sent
nor trusted in such a mesh, since a stolen node could use them to cut a member off with a key that nobody else has.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import secrets
from collections.abc import Callable, Mapping
from math import inf
from typing import Any, Final

from wesher.agent.events import EventHistory, LogRateLimit
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.keys.key_holders import KeyHolders, find_key_holders
from wesher.agent.swim.node import Node
from wesher.agent.waiting import wait_for_event
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.state import cluster_keys
from wesher.common.state.cluster_keys import (
    MAX_GRACE_S,
    MIN_GRACE_S,
    UNUSED_KEY_LIFETIME_S,
    ClusterKeys,
    HeldKey,
    KeyRole,
)
from wesher.common.wire.extensions import KeyPhase, KeyRecord
from wesher.common.wire.limits import CLUSTER_KEY_SIZE
from wesher.common.wire.timestamps import MIN_VALID_TIME_S
from wesher.common.wording.faults import CommandRefused, Fault, encode_names

SAVE_RETRY_INTERVAL_S: Final = 5.0

MIN_APPLY_INTERVAL_S: Final = 1.0
"""Every applied change raises the incarnation, which a hostile member must not be able to drive up."""

HOLDERS_CHECK_INTERVAL_S: Final = 0.5
"""How often to check whether all members have the new primary key, while waiting to encrypt with it."""

PENDING_KEY_WARNING_DELAY_S: Final = 300.0
"""How long a new key may stay unused before it is a problem. `wesher key rotate` waits only 120 s."""

MAX_SWITCH_DELAY_S: Final = 30.0
"""How long to wait for all members to have the new primary key. They keep the old one for longer than that."""

_MAX_LISTED_MEMBERS: Final = 5  # per message

log = logging.getLogger("agent")


class KeyRotation:
    """Maintains the cluster keys of `local_node`. `node` and `known_nodes` show which members hold each key."""

    def __init__(
        self,
        node: Node,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        log_limit: LogRateLimit,
        history: EventHistory,
    ) -> None:
        self._node = node
        self._local_node = local_node
        self._ownership = local_node.ownership
        self._known_nodes = known_nodes
        self._log_limit = log_limit
        self._history = history

        self._logged_keys = local_node.keys  # as of the last `_report_changes`
        self._switch_deadline = monotonic() + MAX_SWITCH_DELAY_S  # see `_choose_encryption_key`
        self._aged_at = monotonic()  # the last `_age_keys`
        self._last_used_refreshed_at = -inf
        self._last_used_fingerprints: list[bytes] = []  # of the keys with which the known nodes last answered
        self._changed = asyncio.Event()
        self._save_lock = asyncio.Lock()

    @property
    def problem(self) -> str:
        """An encoded fault if a new key is still unused after PENDING_KEY_WARNING_DELAY_S, else "". Ages the keys."""
        self._age_keys()
        if self._ownership.has_owner:  # the rotation can't be continued, and the key just expires
            return ""

        key = self._local_node.keys.pending_key
        if key is None or key.seconds_left is None:
            return ""
        if key.seconds_left > UNUSED_KEY_LIFETIME_S - PENDING_KEY_WARNING_DELAY_S:
            return ""
        return Fault.KEY_UNUSED.encode(key.fingerprint.hex())

    def on_key_record_received(self, record: KeyRecord) -> None:
        """Add or update the key in a member's `record`. In a mesh with an owner, records are ignored."""
        if self._ownership.has_owner:
            return
        self._age_keys()
        self._set_keys(cluster_keys.merge_record(self._local_node.keys, record, seconds_since_2020()))

    async def run(self) -> None:
        """Apply changes, and drop keys as they expire. Never return."""
        while True:
            self._changed.clear()
            is_saved = await self._apply()
            timeout_s = self._choose_timeout(is_saved=is_saved)
            # Pause after a change rather than before it, because other members may already be using the new key.
            await asyncio.sleep(MIN_APPLY_INTERVAL_S)
            await wait_for_event(self._changed, timeout_s)

    def _choose_timeout(self, *, is_saved: bool) -> float | None:
        """Return the seconds after which the keys must be applied again even without a change, or None for never."""
        keys = self._local_node.keys
        is_switching = self._node.keyring.keys()[0] != keys.primary.key  # gossip still encrypts with an older key
        if is_switching:
            return HOLDERS_CHECK_INTERVAL_S

        timeout_s = keys.seconds_until_next_drop if is_saved else SAVE_RETRY_INTERVAL_S
        if timeout_s is None:
            return None
        return max(timeout_s, MIN_APPLY_INTERVAL_S)

    # --- commands

    async def list_keys(self) -> dict[str, Any]:
        """Handle `wesher key list`: drop expired keys, and return the others, each with the members that lack it."""
        self._age_keys()
        holders = self._find_key_holders()
        keys = sorted(self._local_node.keys.held, key=lambda key: key.rank, reverse=True)
        return {
            "size": len(holders.fingerprints) + len(holders.go_nodes),
            "go_nodes": list(holders.go_nodes),
            "failed": list(holders.failed_nodes),
            "keys": [self._describe_key(key, holders) for key in keys],
        }

    def _describe_key(self, key: HeldKey, holders: KeyHolders) -> dict[str, Any]:
        """Return one entry of `keys` in the answer to `wesher key list`."""
        role = self._local_node.keys.get_role(key)
        # A member advertises only its few most important keys. If its list is full, it may hold a retiring key
        # without showing it.
        undetermined = []
        if role is KeyRole.RETIRING:
            undetermined = holders.get_undetermined_members(key.fingerprint)
        lacking = set(holders.get_members_without(key.fingerprint)) - set(undetermined)

        seconds_left = None
        if not self._is_exempt_from_expiry(key):
            seconds_left = round(key.seconds_left or 0)
        return {
            "fingerprint": key.fingerprint.hex(),
            "state": role.value,
            "epoch": key.epoch or None,  # when the key was made; the mesh's first key has 0
            "seconds_left": seconds_left,
            "without": sorted(lacking),
            "unknown": undetermined,
            "not_using": holders.get_members_not_using(key.fingerprint),
        }

    async def rotate_key(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Send a new key to all members, or resume with the pending one, and return which key that is.

        With `dry_run` in `arguments`, change nothing. Raise CommandRefused if the key can't be rotated now.
        """
        self._require_no_owner()
        grace = arguments.get("grace")
        if type(grace) is not int or not MIN_GRACE_S <= grace <= MAX_GRACE_S:
            raise CommandRefused(Fault.WRONG_GRACE.encode(MIN_GRACE_S, MAX_GRACE_S // 86_400))
        if seconds_since_2020() < MIN_VALID_TIME_S:
            raise CommandRefused(Fault.CLOCK_NOT_SET.encode())
        self._require_no_go_members()

        self._age_keys()
        holders = self._find_key_holders()
        new_key = secrets.token_bytes(CLUSTER_KEY_SIZE)
        today = seconds_since_2020()

        def with_pending_key(keys: ClusterKeys) -> ClusterKeys:
            if keys.pending_key is not None:
                return keys
            return cluster_keys.install_key(keys, new_key, today, grace)

        is_dry_run = bool(arguments.get("dry_run"))
        if is_dry_run:
            keys = with_pending_key(self._local_node.keys)
        else:
            keys = await self._change_keys(with_pending_key)
        pending = keys.pending_key
        assert pending is not None  # noqa: S101 - with_pending_key installs one if there is none

        is_new = pending.key == new_key
        fingerprint: str | None = pending.fingerprint.hex()
        if is_new and is_dry_run:
            fingerprint = None  # this key is thrown away
        elif is_new:
            log.info("cluster key %s: sent to all nodes", fingerprint)
        return {"new": is_new, "fingerprint": fingerprint, "grace": pending.grace, "failed": list(holders.failed_nodes)}

    async def use_key(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Make all members encrypt with the installed key whose `fingerprint` is in `arguments`.

        Raise CommandRefused if a member lacks the key, unless the list `without` in `arguments` names it.
        """
        self._require_no_owner()
        key = self._require_usable_key(arguments.get("fingerprint"))
        self._require_no_go_members()

        excused_names = arguments.get("without", [])
        if not isinstance(excused_names, list):
            raise CommandRefused(Fault.BAD_REQUEST.encode())
        names_without_key = self._find_key_holders().get_members_without(key.fingerprint)
        unexcused_names = [name for name in names_without_key if name not in excused_names]
        if unexcused_names:
            raise CommandRefused(Fault.KEY_LACKING.encode(encode_names(unexcused_names, _MAX_LISTED_MEMBERS)))

        await self._change_keys(lambda keys: cluster_keys.use_key(keys, key.fingerprint))
        return {"fingerprint": key.fingerprint.hex()}

    async def replace_keys(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Replace all keys with `cluster_key` from `arguments`, immediately and on this node only.

        Raise CommandRefused if that is not a valid key, or if the state file can't be written.
        """
        try:
            key = base64.b64decode(str(arguments.get("cluster_key", "")), validate=True)
        except ValueError:  # also raised for text that is not ASCII
            key = b""
        if len(key) != CLUSTER_KEY_SIZE:
            raise CommandRefused(Fault.BAD_REQUEST.encode())

        today = seconds_since_2020()
        await self._change_keys(lambda keys: cluster_keys.replace_all_keys(keys, key, today))
        return {"fingerprint": cluster_keys.fingerprint(key).hex()}

    def _require_no_owner(self) -> None:
        if self._ownership.has_owner:
            raise CommandRefused(Fault.OWNER_REVOKES.encode())

    def _require_no_go_members(self) -> None:
        go_nodes = self._find_key_holders().go_nodes
        if go_nodes:
            raise CommandRefused(Fault.GO_MEMBERS.encode(encode_names(go_nodes, _MAX_LISTED_MEMBERS)))

    def _require_usable_key(self, fingerprint: object) -> HeldKey:
        """Return the key with this `fingerprint` in hex. Raise CommandRefused if there is none, or it is retiring."""
        keys = self._local_node.keys
        key = next((key for key in keys.held if key.fingerprint.hex() == fingerprint), None)
        if key is None:
            raise CommandRefused(Fault.NO_SUCH_KEY.encode())
        if keys.get_role(key) is KeyRole.RETIRING:
            raise CommandRefused(Fault.KEY_REPLACED.encode())
        return key

    # --- applying changes

    def _set_keys(self, keys: ClusterKeys) -> None:
        """Replace the keys and wake `run`. Call `_age_keys` before deriving `keys`, or new keys expire early."""
        if keys is not self._local_node.keys:
            self._local_node.keys = keys
            self._changed.set()

    async def _change_keys(self, derive_keys: Callable[[ClusterKeys], ClusterKeys]) -> ClusterKeys:
        """Replace the keys for a command, and return the new ones. `derive_keys` computes them from the current ones.

        They are saved first. If that fails, raise CommandRefused, and keep the current keys.
        """
        await self._save_in_advance(derive_keys)

        # Members may have sent other keys during the write, so derive the new keys again from those held now.
        self._age_keys()
        self._set_keys(derive_keys(self._local_node.keys))
        new_keys = self._local_node.keys
        await self._apply()
        return new_keys

    async def _save_in_advance(self, derive_keys: Callable[[ClusterKeys], ClusterKeys]) -> None:
        """Save the keys that `derive_keys` returns, without using them yet. Raise CommandRefused if the write fails."""
        async with self._save_lock:
            self._age_keys()
            new_keys = derive_keys(self._local_node.keys)
            if new_keys is self._local_node.keys:
                return

            is_saved = await self._local_node.save(new_keys)
            if not is_saved:
                raise CommandRefused(Fault.KEY_NOT_SAVED.encode())

    async def _apply(self) -> bool:
        """Bring the state file, gossip and the metadata in line with the keys. Return False if the write fails."""
        async with self._save_lock:
            self._age_keys()
            keys = self._local_node.keys
            if keys.primary.key != self._logged_keys.primary.key:
                self._switch_deadline = monotonic() + MAX_SWITCH_DELAY_S
            is_saved = await self._local_node.change(keys=keys, encryption_key=self._choose_encryption_key(keys))
            self._report_changes(keys)
            return is_saved

    def _choose_encryption_key(self, keys: ClusterKeys) -> bytes:
        """Return the key to encrypt with: the primary key, unless a live member lags behind and still needs another."""
        is_before_deadline = monotonic() < self._switch_deadline
        holders = self._find_key_holders()
        live_names = {member.name for member in self._node.members() if member.is_live}

        # Go nodes never get a new key, so they lag for as long as they are live.
        lagging_names = live_names.intersection(holders.go_nodes)

        # Other members may lack the primary key too, since it may have been sent to this node alone. Wait for them for
        # at most MAX_SWITCH_DELAY_S, or a hostile member could block the switch by inventing nodes that lack the key.
        if is_before_deadline:
            lagging_names.update(holders.get_members_without(keys.primary.fingerprint))

        # Use a key with which a lagging member last answered (its `working_key`), if this node still holds one.
        lagging_fingerprints = {node.working_key for node in self._known_nodes.nodes if node.name in lagging_names}
        for key in keys.held:
            if key.fingerprint in lagging_fingerprints:
                return key.key
        return keys.primary.key

    def _find_key_holders(self) -> KeyHolders:
        is_admitted = self._ownership.is_admitted  # nobody waits for a revoked node
        admitted_nodes = [node for node in self._known_nodes.nodes if is_admitted(node.name, node.meta or b"")]
        return find_key_holders(self._node.members(), admitted_nodes)

    def _take_log_slot(self, what: object) -> bool:
        """Return whether the rate limit allows the message identified by `what`, and if so, count it as logged."""
        return self._log_limit.allow(what, monotonic())

    def _is_exempt_from_expiry(self, key: HeldKey) -> bool:
        """Return whether `key` is the primary key, or is about to expire while a missing member needs it."""
        if key.seconds_left is None:
            return True
        return key.seconds_left <= MIN_GRACE_S and key.fingerprint in self._last_used_fingerprints

    def _age_keys(self) -> None:
        """Deduct the elapsed time from each key's lifetime. Drop the keys that have expired, and if so, wake `run`.

        An absent node may lack the newer keys. So the key with which a known node last answered is kept from expiring.
        """
        now = monotonic()
        old_keys = self._local_node.keys

        # Refresh the list of the keys with which the known nodes last answered.
        can_key_expire = old_keys.seconds_until_next_drop is not None
        is_refresh_due = now >= self._last_used_refreshed_at + MIN_APPLY_INTERVAL_S
        if can_key_expire and is_refresh_due:
            self._last_used_refreshed_at = now
            self._known_nodes.observe(self._node.members(), seconds_since_2020(), self._node.get_answered_keys())
            self._last_used_fingerprints = self._known_nodes.get_needed_keys()

        elapsed_s = now - self._aged_at
        self._local_node.keys = cluster_keys.advance_time(old_keys, elapsed_s, self._last_used_fingerprints)
        self._aged_at = now

        has_dropped_key = len(self._local_node.keys.held) != len(old_keys.held)
        if has_dropped_key:
            self._changed.set()

    def _report_changes(self, keys: ClusterKeys) -> None:
        """Log and record how `keys` differ from those of the last call.

        A push/pull brings one record for each key, and only after the last one is it clear which key is in use. That is
        why changes are reported here, and not as each record arrives.
        """
        before = self._logged_keys
        self._logged_keys = keys
        if keys.primary.key != before.primary.key:
            self._report_new_primary(keys.primary.fingerprint, before.primary.fingerprint)

        known_keys = {key.key for key in before.held}
        for key in keys.held:
            is_new_and_unused = key.key not in known_keys and key.phase is KeyPhase.INSTALLED
            if is_new_and_unused and self._take_log_slot(("coming", key.fingerprint)):
                log.info("cluster key %s: received, not in use yet", key.fingerprint.hex())

        dropped = {key.fingerprint for key in before.held} - {key.fingerprint for key in keys.held}
        for fingerprint in dropped:
            if self._take_log_slot(("dropped", fingerprint)):
                log.warning(
                    "cluster key %s was dropped; nodes without a newer key can no longer talk to this one",
                    fingerprint.hex(),
                )

    def _report_new_primary(self, new_fingerprint: bytes, old_fingerprint: bytes) -> None:
        self._history.add("key", detail=Fault.KEY_CHANGED.encode(new_fingerprint.hex(), old_fingerprint.hex()))
        if self._take_log_slot(("sealing", new_fingerprint)):
            log.warning(
                "cluster key %s replaces %s; update any option or file that has the old key (see wesher key show)",
                new_fingerprint.hex(),
                old_fingerprint.hex(),
            )
