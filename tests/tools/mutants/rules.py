"""The rules that are changed, and the tests that must notice the changes. There are five sets.

`gossip` has all modules of swim, and the relay for hidden members. They decide which message replaces which, handle
refutation, suspicion and retransmits, and choose the members for probes, gossip and push/pulls. The numbers in the
profiles are no rules, because tests/sim/test_profiles.py tests them in minutes of virtual time.

`keys` decides which cluster keys are held, used and dropped, and which members have them. It also has the statements of
owners, which say whose keys count, and the revocation sources at which a node asks for them.

`networks` chooses the members that lead to accepted networks.

`paths` chooses the path of each tunnel, judges whether a tunnel is silent, and plans and watches hole punching. Only
unit tests judge its mutants, because the simulator takes seconds for each.

`helper` is the warden's logic, which protects the host from a hostile agent, along with its lifetime and schedule.
Only peers that the rules accept get a tunnel, no agent unblocks an address, and names are held.
In this set, the tables of a module are rules, too."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import EnumMeta
from typing import Final

from wesher.agent.mesh.paths.tunnel_silence import Verdict
from wesher.agent.mesh.traversal.attempts import RelayReason
from wesher.agent.swim.forgetting import ForgetDecision
from wesher.agent.swim.members import Decision
from wesher.agent.swim.probing.probe import ProbePurpose
from wesher.agent.swim.streams.table import StreamPurpose
from wesher.common.state.cluster_keys import KeyRole
from wesher.common.state.saved_state import LastState
from wesher.common.wire.extensions import KeyPhase
from wesher.common.wire.messages import NodeState
from wesher.warden.lifetime import Cause
from wesher.warden.names import Admission
from wesher.warden.protocol import Event, Op, Topic
from wesher.warden.rules import HostsVerdict, PeerVerdict

ALL: Final = None


@dataclass(frozen=True, slots=True)
class Rules:
    """`modules` has the functions and methods of each module, or ALL. A method has the form `Members.reap`. `tables` is
    true if the tables of the modules are rules, too."""

    modules: Mapping[str, tuple[str, ...] | None]
    enums: tuple[EnumMeta, ...]
    """The enumerations in which rules are written."""
    tests: tuple[str, ...]
    tables: bool = False
    excuses: Mapping[str, str] = field(default_factory=dict)
    """Mutants that change no behaviour, so that no test can notice them, and the reason.

    A key is a pattern for `Mutant.name` without the module. With * for names, it stays valid when they change."""


SETS: Final = {
    "gossip": Rules(
        modules={
            "wesher.agent.swim.members": ALL,
            "wesher.agent.swim.membership": ALL,
            "wesher.agent.swim.probing.suspicion": ALL,
            "wesher.agent.swim.name_takeovers": ALL,
            "wesher.agent.swim.address_change": ALL,
            "wesher.agent.swim.forgetting": ALL,
            "wesher.agent.swim.ended_incarnations": ALL,
            "wesher.common.wire.view_query": ALL,
            "wesher.agent.swim.broadcast": ALL,
            "wesher.agent.swim.outbox": ALL,
            "wesher.agent.swim.config": ("retransmit_limit", "suspicion_timeout", "push_pull_interval"),
            "wesher.agent.swim.streams.push_pull": ALL,
            "wesher.agent.swim.probing.prober": ALL,
            "wesher.agent.swim.probing.probe": ALL,
            "wesher.agent.swim.probing.awareness": ALL,
            "wesher.agent.swim.leaving": ALL,
            "wesher.agent.swim.member": ALL,
            "wesher.agent.swim.node": ALL,
            "wesher.agent.swim.streams.client": ALL,
            "wesher.agent.swim.streams.server": ALL,
            "wesher.agent.swim.door": ALL,
            "wesher.agent.swim.rate_limit": ALL,
            "wesher.agent.swim.streams.table": ALL,
            "wesher.common.wire.timestamps": ALL,
            "wesher.common.wire.endpoint": ("make_endpoint", "_read_address"),
            "wesher.agent.relay.forwarding": ALL,
        },
        enums=(ForgetDecision, NodeState, StreamPurpose, Decision, ProbePurpose),
        tests=(
            "tests/unit/agent/swim",
            "tests/unit/agent/mesh/keys/test_revocation_sources.py",
            "tests/unit/agent/mesh/discovery/test_transient_nodes.py",
            "tests/unit/agent/relay/test_forwarding.py",
            "tests/unit/agent/relay/test_index_file.py",
            "tests/unit/agent/relay/test_queues.py",
        ),
        excuses={
            "Members.sample: * > tries -> * >= tries": "at the threshold, both ways are right",
            "Members.choose: 0 -> -1": "the sample has only one member",
            "Members.choose: 1 -> 2": "the first of two random members is random too",
            "Membership.__post_init__: 0.0 -> *": "the node sets its clock at once, and remembers no reply yet",
            "Membership.forget: 0 -> *": "today's date is later than either",
            "Suspicion.__init__: 0 -> -1": "if no confirmation is expected, -1 is the same as 0",
            "BroadcastQueue.__init__: 0 -> *": "only the order of the numbers counts",
            "BroadcastQueue.queue: 1 -> 2": "only the order of the numbers counts",
            "_SharedLimit.__init__: 0.0 -> *": "the first call of `take` sets the time",
            "_SharedLimit.take: 3 -> *": "it is enough that a flood uses more, and a quiet member less",
            "_SharedLimit.take: * > self._per_second / 3 -> * >= *": "at the threshold, both are right",
            "PacketRelay._admit_handshake: * <= *": "at the threshold, both are right",
            "RateLimit.__init__: 0.0 -> *": "each call of `count` follows one of `is_allowed`, which sets the time",
            "suspicion_timeout: 1.0 -> 2.0": "the logarithm of 2 is below the minimum of 1 too",
            "push_pull_interval: * <= * -> * < *": "at the threshold, the formula gives the same interval",
            "Member.from_push_pull_entry: 0.0 -> *": "no caller reads the time of such a member",
            "Membership._has_moved: known.is_live and * -> message.incarnation > known.incarnation": (
                "a newer announcement of a member that is gone is a takeover, and no conflict"
            ),
            "Prober._make_news_for_hidden: me is not None and * -> me.is_live": "this node is always known",
            "Identity.is_former_ip: ip is not None and * -> Endpoint(ip, self.port) in *": "each one has an address",
            "Door.__init__: 0 -> *": "the first call of `_take_check` sets both",
            "*: *door is not None and * -> exchange.gossip_key is not None": "only a node with a door has gossip keys",
            "Streams._on_connected: * -> exchange.is_knock": "only a node with a door knocks",
            "Streams._on_unsealed_answer: * -> was_sent_bare": (
                "a node that refuses unsigned ones sends no other request without an envelope"
            ),
            "Streams._dial_again: * -> not is_repeatable": "a stream with an answer was dialled",
            "Streams._finish: exchange.endpoint is None or * -> exchange.purpose not in *": "dialled streams have one",
            "Node._maybe_knock_back: * -> not self._door.*": "only a node with a door has strangers",
            "Node.__init__: 0 -> *1": "one byte makes no difference to the limit for a stream",
            "Node.__init__: 1.0 -> 2.0": "the fraction is capped at 1 before its first use",
            "Node._maybe_join_link_sender: * < self.config.gossip_nodes -> * <= *": "at the threshold, both are right",
            "Node._merge_entries: len(news) > * -> len(news) >= *": "at the threshold, both are right",
            "Streams._encode_request: isinstance(* -> exchange.purpose is StreamPurpose.ADDRESS_CHECK": (
                "an address check always has an address request"
            ),
            "_find_responder: 0 -> *1": "the port is not compared",
            "Streams._report_address: * -> isinstance(request, AddressRequest) and (not is_unclear)": (
                "an address check starts only if its request has a source"
            ),
            "Streams._report_address: * -> request.source is not None and (not is_unclear)": (
                "an address check always has an address request"
            ),
            "BroadcastQueue.take: 1 -> 0": "the search passes over a message that is too long anyway",
            "Outbox.member_digest: self._digest_revision = * -> pass": "this only saves computing a digest again",
            "Prober._try_source: member is not None and * -> self._address_book.*": "the address book checks that too",
            "Streams._encode_request: * and * -> exchange.purpose is StreamPurpose.JOIN": "a join has an endpoint",
            "Streams._on_answer: * -> do_members_differ or do_revocations_differ": "a push/pull has an endpoint",
            "_Client.pause: now < until -> now <= until": "a pause that is over has no effect",
            "_check_type_and_record_ack: * is not None and * -> * == *": "a stream ping always has its probe",
        },
    ),
    "keys": Rules(
        modules={
            "wesher.common.state.cluster_keys": ALL,
            "wesher.agent.mesh.keys.key_holders": ALL,
            "wesher.agent.mesh.keys.revocation_sources": ALL,
            "wesher.common.admission.statements": ALL,
            "wesher.common.admission.own_certificate": ALL,
            "wesher.agent.mesh.keys.ownership": ALL,
            "wesher.agent.keys.revocation_polling": ("RevocationPolling.on_push_pull",),
        },
        enums=(KeyPhase, LastState, NodeState, KeyRole),
        tests=(
            "tests/unit/agent/keys/test_revocation_polling.py",
            "tests/unit/common/state/test_cluster_keys.py",
            "tests/unit/agent/mesh/keys/test_key_holders.py",
            "tests/unit/agent/mesh/keys/test_revocation_sources.py",
            "tests/unit/agent/mesh/keys/test_ownership.py",
            "tests/unit/agent/mesh/keys/test_token_expiry.py",
            "tests/unit/agent/swim/test_door.py",
            "tests/unit/owner/signing/test_token_ranges.py",
        ),
        tables=True,
        excuses={
            "_add_key: *rank < * -> * <= *": "two keys never have the same rank",
            "merge_record: *rank > * -> * >= *": "two keys never have the same rank",
            "_get_role: * > * -> * >= *": "two keys never have the same rank",
            "MAX_PUSHED_APPROVALS: *": "the member gets the rest with its next push/pull",
            "MAX_VERIFIED: *": "a cache of any size gives the same answers",
            "read_statement: len(tail) > * -> len(tail) >= *": "`ip_network` refuses an empty address too",
            "read_statement: * and * -> kind == EXPIRING_TOKEN": "`ip_network` refuses an empty address",
            "read_chain: [12] -> [03]": "`_read_chain` refuses other lengths too; this keeps them out of its cache",
            "has_token_certificate: 0 -> -1": "a certificate in the set is a chain of one",
            "Ownership.list_for_knock: 0 -> -1": "a certificate in the set is a chain of one",
            "Ownership._was_checked: 0 -> -1": "a certificate without a token is a chain of one",
            "Ownership._was_checked: * -> certificate.chain?0? in *": "what a token has signed is never in the set",
            "Ownership.is_admitted: * -> not self.is_displaced(*": "only a token's node is ever displaced",
            "Ownership._is_signed: self.has_owner and * -> is_signed(*": "without owners, no signature is valid",
            "Ownership.merge: has_new_certificate or * -> bool(added)": "a new certificate is among the added ones",
            "Ownership._find_own_certificates: not unchecked or *": "this only saves checking signatures",
            "Ownership._collect_tokens: *_is_signed(signed) -> *": "`is_certified` checks the whole chain again",
            "read_advertised_certificate: * -> node is None or not node.is_signed or *": "signed metadata has one",
        },
    ),
    "networks": Rules(
        modules={"wesher.agent.mesh.peers.gateways": ALL, "wesher.common.metadata.advertised_subnets": ALL},
        enums=(),
        tests=("tests/unit/agent/mesh/peers/test_gateways.py", "tests/unit/common/metadata/test_advertised_subnets.py"),
        tables=True,
        excuses={"GatewayLiveness.__init__: True -> False": "before the first call of `update`, no suspicion waits"},
    ),
    "paths": Rules(
        modules={
            "wesher.agent.mesh.traversal.demand": ALL,
            "wesher.agent.mesh.paths.order": ALL,
            "wesher.agent.mesh.paths.selection": ALL,
            "wesher.agent.mesh.paths.tunnel_rules": ALL,
            "wesher.agent.mesh.paths.tunnel_silence": ALL,
            "wesher.agent.mesh.traversal.attempts": ALL,
            "wesher.agent.mesh.traversal.liveness": ALL,
        },
        enums=(Verdict, RelayReason),
        tests=("tests/unit/agent/mesh/paths", "tests/unit/agent/mesh/traversal"),
        excuses={
            "leave_narrow_path: not is_hidden and * -> not is_hidden": "the other case has returned by then",
            "leave_narrow_path: current is None or * -> tunnel.is_in_doubt": "a missing endpoint counts as wide",
            "is_settled: * -> *is_stale or tunnel.path.is_tcp *": "`_find_actual_path` never returns a punched path",
            "is_settled: * -> *is_tcp or tunnel.has_inherited_carrier *": "a path that is being left is unusable",
            "is_settled: * -> *inf) or _has_peer_punched*": "`update_tunnel` has just adopted such a carrier",
            "is_settled: * -> *carrier or (_find_actual_path*": "`update_tunnel` has just adopted such a punched path",
            "_adopt_foreign_path: * and * -> _has_peer_punched(*": "that function checks the endpoint too",
            "Tunnel.observe: removed_relays and * -> status.endpoint in *": "this only saves hashing an address",
            "Tunnel.has_timer: * -> * in (Verdict.SILENT,)": "a failed test unsettles the tunnel, which is then reset",
            "Tunnel.has_timer: Verdict.TEST_FAILED -> *": "the new verdict unsettles the tunnel, which is then reset",
            "Tunnel.on_working: * -> not self.has_better_path": "the first answer to gossip resets the delay too",
            "Paths.observe: self._former_overlay &= * -> pass": "this only saves memory: a removed peer sends nothing",
            "Paths.observe: self._former_overlay -> not *": "this only saves memory too",
            "Paths.observe: * and * -> tunnel.narrow.is_empty": "a tunnel that waits for anything has a timer",
            "Paths.on_applied: self._timed.discard(key) -> pass": "the next reading drops it from the set anyway",
            "Paths._is_settled: relay is not None and * -> self._can_relay(*": "that method makes the same check",
            "Paths._get_key_order_delay: * < * -> * <= *": "no peer has this node's key",
            "Paths._look_up: 0.0 -> *": "an adopted tunnel lacks its peer only until the first `choose`",
            "Silence.__init__: 0 -> -1": "the first reading or restart replaces the time of the handshake",
            "Silence.__init__: -inf -> inf": "the time of the reading is set before the first deadline",
            "Silence.__init__: Verdict.SILENT -> *": "each deadline brings its own verdict",
            "Silence.is_handshake_stuck: * < inf and * -> self._observed_at >= *": "no reading is infinitely late",
            "Silence.is_handshake_stuck: self._repeat_at < inf -> * <= inf": "no reading is infinitely late",
            "Silence.observe: rx_delta and * -> rx_delta": "that deadline only counts before a handshake",
            "Demand.__init__: 0 -> *": "the first reading only sets the counters",
        },
    ),
    "helper": Rules(
        modules={
            "privhelper.bounds": ALL,
            "wesher.warden.addressing": ALL,
            "wesher.warden.lifetime": ALL,
            "wesher.warden.mesh": ALL,
            "wesher.warden.names": ALL,
            "wesher.warden.owner": ALL,
            "wesher.warden.peer_table": ALL,
            "wesher.warden.protocol": ALL,
            "wesher.warden.rules": ALL,
            "wesher.warden.schedule": ALL,
        },
        enums=(Op, Topic, Event, PeerVerdict, HostsVerdict, Admission, Cause),
        tests=(
            "tests/unit/privhelper/test_refusals.py",
            "tests/unit/warden/test_accepted_subnets.py",
            "tests/unit/warden/test_access.py",
            "tests/unit/warden/test_addressing.py",
            "tests/unit/warden/test_blocked_addresses.py",
            "tests/unit/warden/test_certificates.py",
            "tests/unit/warden/test_lifetime.py",
            "tests/unit/warden/test_mesh.py",
            "tests/unit/warden/test_names.py",
            "tests/unit/warden/test_owned_mesh.py",
            "tests/unit/warden/test_peer_table.py",
            "tests/unit/warden/test_record.py",
            "tests/unit/warden/test_relays.py",
            "tests/unit/warden/test_requests.py",
            "tests/unit/warden/test_rules.py",
            "tests/unit/warden/test_schedule.py",
            "tests/unit/warden/test_signatures.py",
            "tests/unit/launcher/routing/test_overlay_check.py",
        ),  # without test_against_a_model.py, because each rule should have a test that explains it
        tables=True,
        excuses={
            "is_edge: 2 -> 3": "the size of a network is a power of two",
            "HELD_FOR_S: 3 -> 4": "the name goes with its address, which is unblocked after three days",
            "Mesh.set_address: * -> former_address is not None and former_address in *": (
                "this only saves judging all peers again"
            ),
            "Mesh._asks_only_for_deferred_name: * -> asks_only_for_name and accepted == *": "None is equal to no peer",
            "Mesh._forget: * -> address in self.blocked": "None is never blocked",
            "Names.claim: former_address is not None and * -> self.is_reserved(*, peer)": "None is never reserved",
            "HELD_FOR_S: 86400.0 -> 86401.0": "the name goes with its address, too",
            "judge_peer: revoked and * -> any(*": "this only saves work",
            "judge_peer: bool(pinned.owners) and * -> is_certified(*": "without owners, no signature is valid",
            "is_nat_endpoint: * -> address not in _GLOBAL_UNICAST": "recent Pythons know that 6to4 isn't global",
            "_6TO4: * -> '2002::/17'": "recent Pythons know that 6to4 isn't global",
            "decode_request: 0 -> -1": "SET_ADDR has only one field",
            "Mesh.handle: 1 -> 2": "it only matters that the count of failures changes",
            "Mesh.check: 1 -> 2": "it only matters that the count of failures changes",
        },
    ),
}
