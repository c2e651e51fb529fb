"""Carry out the agent's requests: the bytes of a request go in, and the bytes of its reply come out.

As in OpenSSH's monitor, every request takes the same steps: `protocol` decodes it, PERMITTED says whether it is allowed
in the current phase, `policy` decides which peers to accept, and `tunnels` changes the host. A `Violation` at any step
makes the helper remove all tunnels and exit. If the kernel merely refuses a change, the reply is marked FAILED and the
helper carries on.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from enum import Enum, auto
from typing import Final

from privhelper import protocol
from privhelper.certificates import get_prefix_length
from privhelper.policy import AcceptedSubnet, matches_name
from privhelper.protocol import FIXED_ADDRESS, Flag, Op, Peer, Request, Violation, ViolationCode
from privhelper.tunnels import Tunnels


class Phase(Enum):
    """The stage that the agent's session has reached."""

    NEW = auto()  # it has connected
    GREETED = auto()  # it has sent HELLO
    ADDRESSED = auto()  # its SET_ADDR has succeeded
    STAGING = auto()  # it has sent a part of SET_PEERS, and only the next part may follow
    CONFIGURED = auto()  # it has sent the last part of SET_PEERS
    ENDED = auto()  # it has sent BYE


_IDLE: Final = (Phase.GREETED, Phase.ADDRESSED, Phase.CONFIGURED)

PERMITTED: Final[Mapping[Op, Sequence[Phase]]] = {
    Op.HELLO: (Phase.NEW,),
    Op.ACTIVE_PEERS: _IDLE,
    Op.SET_ADDR: _IDLE,
    Op.SET_PEERS: (Phase.ADDRESSED, Phase.STAGING, Phase.CONFIGURED),
    Op.WRITE_HOSTS: (Phase.CONFIGURED,),
    Op.STATUS: _IDLE,
    Op.BYE: _IDLE,
    Op.REVOKE: _IDLE,
}
"""The phases in which each request is allowed. In any other phase it is a Violation."""

_UNIQUE: Final[Mapping[ViolationCode, Callable[[Peer], object]]] = {
    ViolationCode.DUPLICATE_KEY: lambda peer: peer.public_key,
    ViolationCode.DUPLICATE_ADDRESS: lambda peer: peer.overlay_addr,
    ViolationCode.DUPLICATE_NAME: lambda peer: peer.name.lower(),
}
"""The values that no two peers of a set may share. An honest agent removes duplicates before it sends the set."""

MAX_OVERLAPS: Final = 8  # networks in a reply to STATUS; a stranger on the LAN can advertise thousands

Records = Sequence[bytes]


class Monitor:
    """One agent's session, from HELLO until it disconnects. The next agent gets a new Monitor for the same tunnels."""

    def __init__(self, tunnels: Tunnels) -> None:
        self.phase = Phase.NEW
        self._tunnels = tunnels
        self._has_owner = bool(tunnels.pinned.owners)
        self._sequence = 0
        self._staged: list[Peer] = []  # the peers from the parts of SET_PEERS received so far
        self._status: Records = ()  # all parts of the reply to STATUS, as read for part 0

    def receive(self, data: bytes) -> bytes:
        """Carry out one request and return the reply, which is marked FAILED after an OSError. Raises Violation."""
        request = protocol.decode_request(data, has_owner=self._has_owner)
        if request.sequence != (self._sequence + 1) & 0xFFFFFFFF:
            raise Violation(ViolationCode.SEQUENCE)
        self._sequence = request.sequence
        if self.phase not in PERMITTED[request.op]:
            raise Violation(ViolationCode.ORDER)
        try:
            return self._perform(request)
        except OSError as error:
            return _encode_reply(request, [protocol.ERRNO.pack(error.errno or 0)], Flag.FAILED)

    def _perform(self, request: Request) -> bytes:
        """Carry out a permitted request and return the reply. Raises OSError and Violation."""
        match request.op:
            case Op.HELLO:
                return self._greet(request)
            case Op.ACTIVE_PEERS:
                return self._encode_part(request, [protocol.pack_peer(peer) for peer in self._tunnels.active_peers])
            case Op.SET_ADDR:
                return self._set_address(request)
            case Op.SET_PEERS:
                return self._set_peers(request)
            case Op.WRITE_HOSTS:
                return _encode_reply(request, [protocol.CODE.pack(self._tunnels.write_hosts())])
            case Op.STATUS:
                return self._read_status(request)
            case Op.REVOKE:
                self._tunnels.revoke(request.public_key, request.signature)
                return _encode_reply(request)
            case _:  # BYE, the only other operation in PERMITTED
                return self._take_down_at_bye(request)

    def _greet(self, request: Request) -> bytes:
        """Enter the phase GREETED, and reply with the pinned options and the state of the device."""
        self.phase = Phase.GREETED
        tunnels = self._tunnels
        pinned = replace(tunnels.pinned, hosts_file="")  # the agent has no use for it
        values = asdict(pinned) | {
            "backend": tunnels.device.backend,
            "public_key": tunnels.public_key,
            "private_gossip_key": tunnels.private_gossip_key,
            "active_peer_count": len(tunnels.active_peers),
        }
        return _encode_reply(request, [protocol.encode_json(values)])

    def _set_address(self, request: Request) -> bytes:
        asks_for_fixed = request.attempt == FIXED_ADDRESS
        is_fixed = self._tunnels.pinned.address is not None
        if asks_for_fixed != is_fixed:  # the reply to HELLO has told the agent which kind to ask for
            raise Violation(ViolationCode.ATTEMPT)
        address = self._tunnels.set_address(request.attempt)
        if self.phase is Phase.GREETED:
            self.phase = Phase.ADDRESSED
        return _encode_reply(request, [protocol.ADDRESS.pack(*protocol.pack_address(address))])

    def _set_peers(self, request: Request) -> bytes:
        """Collect the parts of a set. After the last one, check and apply it, and reply with the verdicts."""
        self._staged += request.peers
        if len(self._staged) > 2 * self._tunnels.pinned.max_peers:
            raise Violation(ViolationCode.COUNT)
        if request.more:
            self.phase = Phase.STAGING
            return _encode_reply(request, flags=Flag.MORE)
        wanted = self._staged
        self._staged = []
        self.phase = Phase.CONFIGURED
        if protocol.unpack_peer.cache_info().currsize > 2 * len(wanted):  # mostly endpoints that are no longer in use
            protocol.unpack_peer.cache_clear()
        check_unique(wanted)
        check_subnets(self._tunnels.pinned.accept_routes, wanted)
        verdicts = self._tunnels.set_peers(wanted)
        return _encode_reply(request, [protocol.VERDICT.pack(*pair) for pair in verdicts])

    def _read_status(self, request: Request) -> bytes:
        """Reply with one part of the status of peers and overlapping networks. Only part 0 reads it afresh."""
        if request.part == 0:
            peers = [protocol.pack_status(status) for status in self._tunnels.status()]
            overlaps = [protocol.pack_overlap(network) for network in self._tunnels.overlaps()[:MAX_OVERLAPS]]
            self._status = peers + overlaps
        return self._encode_part(request, self._status)

    def _take_down_at_bye(self, request: Request) -> bytes:
        self.phase = Phase.ENDED
        self._tunnels.take_down(unblock=False)  # no request ever unblocks an address
        if self._tunnels.failures:
            raise self._tunnels.failures[0]
        return _encode_reply(request)

    def _encode_part(self, request: Request, records: Records) -> bytes:
        """Return a reply with the requested part of `records`, marked MORE unless it is the last."""
        part_size = protocol.MAX_SIGNED_PART if self._has_owner else protocol.MAX_PART
        start = request.part * part_size
        end = start + part_size
        return _encode_reply(request, records[start:end], Flag.MORE if end < len(records) else Flag.NONE)


def _encode_reply(request: Request, records: Records = (), flags: Flag = Flag.NONE) -> bytes:
    return protocol.encode_message(request.op, Flag.REPLY | flags, request.sequence, records)


def check_unique(peers: Sequence[Peer]) -> None:
    """Raise Violation if two peers have the same key, address or name."""
    for code, get_value in _UNIQUE.items():
        if len({get_value(peer) for peer in peers}) != len(peers):
            raise Violation(code)


def check_subnets(accepted: Sequence[AcceptedSubnet], peers: Sequence[Peer]) -> None:
    """Raise Violation if a peer routes to a subnet that isn't accepted from it, or two peers route to the same one."""
    taken = 0  # a bit mask, like `Peer.subnets`
    for peer in peers:
        if not peer.subnets:
            continue
        allowed = 0
        for bit, subnet in enumerate(accepted):
            if matches_name(subnet.gateways, peer.name, get_prefix_length(peer)):
                allowed |= 1 << bit
        if peer.subnets & ~allowed or peer.subnets & taken:
            raise Violation(ViolationCode.SUBNETS)
        taken |= peer.subnets
