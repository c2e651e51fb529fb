"""An example of every token, state file and wire message that a later version must still read and write.

tests/golden/README.md explains the recordings. Don't change an example once it has been released: add another.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Any, Final, NamedTuple

from tests.lab.owner import NET, Owner
from wesher.agent.mesh.relay import carrier_format as carrier
from wesher.agent.mesh.traversal import datagrams as traversal
from wesher.agent.swim.probing.idleness import ALERT_PAYLOAD, IDLE_PAYLOAD
from wesher.common.admission.grants import Grant
from wesher.common.admission.token import Invitation, TokenContact, decode_token, encode_token
from wesher.common.config.guests import parse_guests
from wesher.common.config.options import parse_access_rules
from wesher.common.metadata import node as metadata
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.common.state.cluster_keys import ClusterKeys, DroppedKey, HeldKey
from wesher.common.state.saved_state import (
    LastState,
    RevocationSource,
    SavedLocalNode,
    SavedNode,
    SavedState,
    parse_state,
    render_state,
)
from wesher.common.wire import codec, extensions, messages
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.envelope import Envelope, GossipKey
from wesher.common.wire.extensions import KeyPhase
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.knock import (
    ApprovalRequest,
    DoorAnswer,
    Knock,
    encode_knock,
    encode_request,
    read_knock,
    read_request,
)
from wesher.common.wire.packet import decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream
from wesher.warden.addressing import derive
from wesher.warden.owner import PROOF


class Example(NamedTuple):
    value: Any
    write: Callable[[Any], bytes]
    read: Callable[[bytes], Any]


CLUSTER_KEY, OLD_KEY, PUBLIC_KEY, TOKEN_SEED, DIGEST, PRIVATE_A, PRIVATE_B = (
    bytes(range(start, start + 32)) for start in range(1, 8)
)
IPV4, IPV6, OVERLAY = IPv4Address("192.0.2.1"), IPv6Address("2001:db8::1"), IPv4Address("10.1.2.3")
SENDER, RECEIVER = GossipKey(PRIVATE_A), GossipKey(PRIVATE_B)
RING: Final = Keyring([CLUSTER_KEY])

OWNER, TOKEN_KEY = Owner(), Owner(TOKEN_SEED)
RANGE: Final = ip_network("10.1.0.0/18")
EXPIRES_AT: Final = 230_000_000
EXPIRING_GRANT: Final = OWNER.grant(TOKEN_KEY, "web-", RANGE, expires_at=EXPIRES_AT)
GRANT: Final = OWNER.grant(TOKEN_KEY, "web-", RANGE)
CHAIN: Final = (TOKEN_KEY.approve("web-1", PUBLIC_KEY, SENDER.public_key, str(derive(RANGE, b"web-1", 0))), GRANT)
STATEMENTS: Final = (OWNER.approve("db1", PUBLIC_KEY, RECEIVER.public_key, str(OVERLAY)), GRANT, OWNER.revoke(DIGEST))

_INVITATION: Final = Invitation(
    CLUSTER_KEY,
    (TokenContact("db1", str(IPV4)), TokenContact("db1", str(IPV6)), TokenContact("nas", "home.example.org")),
    str(NET),
    7946,
    51820,
    "mesh.example",
)
_OWNED: Final = replace(_INVITATION, owners=(OWNER.public_key,))
_TOKENS: Final = {
    "plain": _INVITATION,
    "with a port": replace(_INVITATION, contacts=(TokenContact("db1", str(IPV4), 443),)),
    "owned": _OWNED,
    "needs rules": replace(_OWNED, needs_rules=True),
    "named": replace(_OWNED, needs_rules=True, node_name="carol-laptop"),
    "with settings": replace(_OWNED, needs_rules=True, node_name="carol-laptop", settings=(("allow", "db1:22"),)),
    "autoscaling": replace(_OWNED, grant=Grant("web-", RANGE, TOKEN_SEED, GRANT.signature)),
    "expiring": replace(_OWNED, grant=Grant("web-", RANGE, TOKEN_SEED, EXPIRING_GRANT.signature, EXPIRES_AT)),
}

_SCOPE: Final = len("web-"), RANGE.prefixlen, EXPIRES_AT
_PROOF: Final = PROOF.pack(SENDER.public_key, CHAIN[0].signature, TOKEN_KEY.public_key, GRANT.signature, *_SCOPE)
_META: Final = NodeMeta(
    OVERLAY,
    PUBLIC_KEY,
    MetaFormat.V03,
    AddressClaim(3, 200_000_000, metadata.RELAY_FLAG | metadata.CARRIER_FLAG),
    (b"abcd", b"efgh"),
    "1.0.0rc2-1",
    _PROOF[:-4],
    IPv4Address("192.168.1.10"),
    (AdvertisedSubnet(ip_network("192.168.7.0/24")), AdvertisedSubnet(ip_network("172.16.0.9"), is_silent=True)),
    IPV6,
)
_METADATA: Final = {
    "with every field": _META,
    "with a token that expires": replace(_META, certificate=_PROOF),
    "for Go 0.2": NodeMeta(IPv6Address("fd00::1"), PUBLIC_KEY, MetaFormat.V02, AddressClaim(255, 7)),
}

STATE: Final = Example(
    SavedState(
        cluster_key=CLUSTER_KEY,
        nodes=tuple(
            SavedNode(f"web-{number}", str(IPV4), b"metadata", 200_000_000, state, True, b"abcd", str(IPV6))
            for number, state in enumerate(map(LastState, ("alive", "failed", "left", "evicted")))
        ),
        local_node=SavedLocalNode("db1", 9, 3, 200_000_000, "192.168.1.10", "198.51.100.7", True, "renamed"),
        meta_format=MetaFormat.V03,
        keys=ClusterKeys(
            (HeldKey(CLUSTER_KEY, 200_000_000, KeyPhase.USED, 3600), HeldKey(OLD_KEY, 5, KeyPhase.USED, 600, 90)),
            (DroppedKey(b"efgh", KeyPhase.INSTALLED),),
        ),
        ended_incarnations=(("web-9", 4),),
        statements=STATEMENTS,
        revocation_sources=(RevocationSource(PUBLIC_KEY, Endpoint(IPV4, 7946)),),
    ),
    render_state,
    parse_state,
)

_PACKETS: Final = {
    "ping": messages.Ping(1, "db1", IPV4.packed, 7946, "web-1"),
    "indirect ping": messages.IndirectPing(2, IPV6.packed, 7947, "db1", True, IPV4.packed, 7946, "web-1"),
    "ack": messages.Ack(3),
    "ack of an idle node": messages.Ack(3, IDLE_PAYLOAD),
    "ack of an alert node": messages.Ack(3, ALERT_PAYLOAD),
    "nack": messages.Nack(4),
    "suspect": messages.Suspect(5, "db1", "web-1"),
    "dead": messages.Dead(6, "db1", "web-1"),
    "alive": messages.Alive(7, "db1", IPV4.packed, 7946, b"metadata"),
    "user": messages.UserMessage(b"payload"),
}
_MEMBER: Final = messages.PushNodeState("db1", IPV4.packed, 7946, b"metadata", 8, messages.NodeState.SUSPECT)
_STREAMS: Final = {
    "ping": _PACKETS["ping"],
    "ack": _PACKETS["ack"],
    "push/pull": messages.PushPull(True, (_MEMBER,), b"user state"),
    "error": messages.ErrorReply("refused"),
}
REVOCATION_DIGESTS: Final = extensions.RevocationDigests(
    (extensions.OwnerDigest(DIGEST[:4], DIGEST[16:]), extensions.OwnerDigest(DIGEST[4:8], DIGEST[:16]))
)

_EXTENSIONS: Final = {
    "forget": extensions.ForgetMessage("db1", 9),
    "cluster key": extensions.KeyRecord(CLUSTER_KEY, 200_000_000, 3600, KeyPhase.INSTALLED),
    "handshake request": extensions.HandshakeRequest(),
    "handshake report": extensions.HandshakeReport((extensions.Handshake("db1", 42), extensions.Handshake("a", None))),
    "statements": extensions.StatementList(STATEMENTS),
    "certificate digest": extensions.CertificateDigest(DIGEST),
    "member digest": extensions.MemberDigest(DIGEST),
    "revocation digests": REVOCATION_DIGESTS,
    "tunnel request": extensions.TunnelRequest("db1"),
    "access request": extensions.TunnelRequest("db1", IPv4Address("192.168.7.9")),
    "tunnel report": extensions.TunnelReport(5, 1, 2, 3, True, IPV4, "PEER_WEAK_KEY", ((22, 22), (8000, 8080))),
    "address request": extensions.AddressRequest(IPV6, "db1"),
    "rules request": extensions.RulesRequest("web1"),
    "rules report": extensions.RulesReport(
        digest=digest_policy(
            Policy(parse_access_rules("web*:80,ci:192.168.7.0/24"), parse_guests("web-pad=172.27.80.9"))
        ),
        is_wide_open=False,
        has_guests=True,
        owners=(bytes(32),),
        unsigned=("go1",),
        accept_routes=(
            extensions.AcceptedRoute(ip_network("172.27.80.0/22"), ("hub1",)),
            extensions.AcceptedRoute(ip_network("192.168.8.0/24"), ()),
        ),
    ),
    "address report": extensions.AddressReport(IPV4, is_reached=False, is_refused=True),
}
_TRAVERSAL: Final = {
    "locate": traversal.Locate(),
    "located": traversal.Located((IPV4, 40000)),
    "offer": traversal.Offer(
        ipv4=(IPV4, 40000), ipv6=(IPV6, 51820), round_trip_ms=20, setup_ms=3, failures=2, wait_s=60, sends_first=True
    ),
    "first offer": traversal.Offer(wants_answer=True),
    "declining offer": traversal.Offer(declines=True),
    "offer over TCP": traversal.Offer(declines=True, is_over_tcp=True),
    "ready": traversal.Ready(OVERLAY, 300),
    "go": traversal.Go(OVERLAY),
    "probe": traversal.Probe(wants_answer=True),
    "size probe": traversal.SizeProbe(36, 7, 1420, is_in_doubt=True),
    "size probe's echo": traversal.SizeProbe(36, 7, 1280, is_echo=True),
}


def _seal(message: bytes, request_nonce: bytes = b"") -> bytes:
    return bytes(SENDER.seal(message, CHAIN, RECEIVER.public_key, bytes(range(24)), request_nonce))


def _open(data: bytes, request_nonce: bytes = b"") -> bytes:
    return RECEIVER.open(Envelope.from_bytes(data), SENDER.public_key, request_nonce)


def _read_carried_packets(data: bytes) -> list[bytes]:
    reader = carrier.PacketReader()
    reader.feed(data)
    return reader.read(limit=len(data))


def _make_examples(
    kind: str, values: dict[str, Any], write: Callable[[Any], bytes], read: Callable[[bytes], Any]
) -> dict[str, Example]:
    return {f"{kind}: {name}": Example(value, write, read) for name, value in values.items()}


TOKENS: Final = _make_examples(
    "token", _TOKENS, lambda value: encode_token(value).encode(), lambda data: decode_token(data.decode())
)

WIRE: Final = {
    **_make_examples(
        "packet",
        {**{name: (message,) for name, message in _PACKETS.items()}, "compound": tuple(_PACKETS.values())},
        lambda parts: encrypt_packet([*map(codec.encode, parts)], RING, bytes(12)),
        lambda data: decrypt_packet(data, RING).messages,
    ),
    **_make_examples(
        "stream",
        _STREAMS,
        lambda message: encrypt_stream(codec.encode(message), RING, bytes(12)),
        lambda data: StreamReader(RING).feed(data),
    ),
    **_make_examples(
        "extension",
        {name: (message,) for name, message in _EXTENSIONS.items()},
        extensions.encode_extensions,
        extensions.decode_extensions,
    ),
    **_make_examples("traversal", _TRAVERSAL, traversal.encode_traversal, traversal.decode_traversal),
    **_make_examples("metadata", _METADATA, metadata.encode, metadata.decode),
    "envelope: request": Example(b"message", _seal, _open),
    "envelope: answer": Example(b"message", *(partial(step, request_nonce=DIGEST[:24]) for step in (_seal, _open))),
    "knock": Example(Knock(PUBLIC_KEY), lambda knock: encode_knock(*knock), read_knock),
    "knock with digests": Example(
        Knock(PUBLIC_KEY, REVOCATION_DIGESTS), lambda knock: encode_knock(*knock), read_knock
    ),
    "approval request": Example(ApprovalRequest("web-1", PUBLIC_KEY, SENDER.public_key), encode_request, read_request),
    "answer to a knock": Example(DoorAnswer(CHAIN, STATEMENTS), bytes, DoorAnswer.from_bytes),
    "carrier: preamble": Example(
        DIGEST[: carrier.NONCE_BYTES],
        partial(carrier.encode_preamble, CLUSTER_KEY, PUBLIC_KEY),
        lambda data: carrier.read_preamble(data, [CLUSTER_KEY], PUBLIC_KEY),
    ),
    "carrier: packets": Example([DIGEST, bytes(range(148))], carrier.encode_packets, _read_carried_packets),
}
