"""The helper's side of the privileged line: the reverse of the agent's `encode_request` and `decode_reply`."""

from __future__ import annotations

from collections.abc import Callable

from privhelper import protocol
from privhelper.policy import AcceptedSubnet
from privhelper.protocol import Flag, Op, encode_message, pack_text
from wesher.agent.tunnels.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    HostsWritten,
    OpenBox,
    OpenedBox,
    OperationFailure,
    Overlap,
    OwnAddress,
    PinnedPolicy,
    Reply,
    Request,
    Revoke,
    RevokedKey,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
)


def decode_request(data: bytes, *, has_owner: bool = False) -> tuple[int, Request]:
    """Return the sequence number and the request in `data`. Raise Violation if the helper would not accept it."""
    request = protocol.decode_request(data, has_owner=has_owner)
    of: dict[Op, Callable[[], Request]] = {
        Op.HELLO: lambda: Hello(request.agent_version),
        Op.ACTIVE_PEERS: lambda: GetActivePeers(request.part),
        Op.SET_ADDR: lambda: SetAddr(request.attempt),
        Op.SET_PEERS: lambda: SetPeers(request.peers, request.more),
        Op.WRITE_HOSTS: WriteHosts,
        Op.STATUS: lambda: Status(request.part),
        Op.BYE: Bye,
        Op.OPEN_BOX: lambda: OpenBox(request.box),
        Op.REVOKE: lambda: Revoke(request.public_key, request.signature),
    }
    return request.sequence, of[request.op]()


def encode_reply(sequence: int, reply: Reply) -> bytes:
    """Return the bytes that the helper would write for `reply` to the request `sequence`."""
    match reply:
        case PinnedPolicy():
            return encode_message(Op.HELLO, Flag.REPLY, sequence, _policy(reply))
        case ActivePeers(peers, more):
            return encode_message(
                Op.ACTIVE_PEERS, Flag.REPLY | more, sequence, [protocol.pack_peer(peer) for peer in peers]
            )
        case OwnAddress(address):
            return encode_message(
                Op.SET_ADDR, Flag.REPLY, sequence, [protocol.ADDRESS.pack(address.version, address.packed)]
            )
        case StagedPart():
            return encode_message(Op.SET_PEERS, Flag.REPLY | Flag.MORE, sequence, [])
        case Verdicts(verdicts):
            return encode_message(
                Op.SET_PEERS, Flag.REPLY, sequence, [protocol.VERDICT.pack(*pair) for pair in verdicts]
            )
        case HostsWritten(result):
            return encode_message(Op.WRITE_HOSTS, Flag.REPLY, sequence, [protocol.ATTEMPT.pack(result)])
        case StatusPart(records, more):
            bodies = [
                protocol.pack_overlap(r.network) if isinstance(r, Overlap) else protocol.pack_status(r) for r in records
            ]
            return encode_message(Op.STATUS, Flag.REPLY | more, sequence, bodies)
        case ByeReply():
            return encode_message(Op.BYE, Flag.REPLY, sequence, [])
        case OpenedBox(content):
            return encode_message(Op.OPEN_BOX, Flag.REPLY, sequence, [protocol.CLUSTER_KEY.pack(content)])
        case RevokedKey():
            return encode_message(Op.REVOKE, Flag.REPLY, sequence, [])
        case OperationFailure(op, errno):
            return encode_message(op, Flag.REPLY | Flag.FAILED, sequence, [protocol.ERRNO.pack(errno)])


def _policy(policy: PinnedPolicy) -> list[bytes]:
    switches = (
        policy.etc_hosts * protocol.ETC_HOSTS
        | policy.static_addresses * protocol.STATIC_ADDRESSES
        | policy.address_is_pinned * protocol.ADDRESS_PINNED
        | policy.chooses_peers * protocol.CHOOSES_PEERS
    )
    name, interface, suffix = map(pack_text, (policy.node_name, policy.interface, policy.hosts_suffix))
    net = policy.overlay_net
    numbers = policy.wireguard_port, policy.mtu, policy.max_peers, policy.keepalive, switches
    return [
        protocol.POLICY.pack(*name, *interface, net.version, net.network_address.packed, net.prefixlen, *numbers),
        protocol.DEVICE.pack(policy.backend, policy.public_key, policy.active_peer_count, *suffix, b""),
        *(protocol.RULE.pack(1, 32, owner, b"") for owner in policy.owners),
        *(protocol.RULE.pack(2, *pack_text(name), b"") for name in policy.unsigned),
        *(record for accepted in policy.accept_routes for record in _accepted(accepted)),
    ]


def _accepted(accepted: AcceptedSubnet) -> list[bytes]:
    address = accepted.network.network_address.packed
    network = bytes([accepted.network.prefixlen]) + address
    gateways = [protocol.RULE.pack(4, *pack_text(name), b"") for name in accepted.gateways]
    return [protocol.RULE.pack(3, 1 + len(address), network, b""), *gateways]
