"""Decode a datagram of NAT traversal, and plan an attempt if it is an offer.

Promises:

- The decoder raises only WireError.
- A message is the same after it has been encoded and decoded again.
- No offer makes this node pause a tunnel for longer than the limit, or spoils its own next offer.
"""

from ipaddress import ip_address

from wesher.agent.mesh.traversal.attempts import MAX_PAUSE_S, Attempt, Schedule
from wesher.agent.mesh.traversal.datagrams import Offer, decode_traversal, encode_traversal
from wesher.common.wire.errors import WireError

_OWN = Offer(ipv4=(ip_address("44.0.0.1"), 51820), ipv6=(ip_address("2a01::1"), 51820))


def check(data: bytes) -> None:
    """Check one datagram."""
    try:
        message = decode_traversal(data)
    except WireError:
        return
    assert decode_traversal(encode_traversal(message)) == message
    if isinstance(message, Offer):
        schedule = Schedule(is_lower_key=True)
        for now in (0.0, 1.0, 100.0):
            our_offer = schedule.complete(_OWN, now)
            encode_traversal(our_offer)
            plan = schedule.plan(our_offer, message, now)
            if isinstance(plan, Attempt):
                assert 0 <= plan.delay_s < plan.pause_s <= MAX_PAUSE_S
                schedule.on_failed(now)
