"""The hash by which a member reports its access rules. It is part of the wire format."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b

from wesher.common.policy.grants import Target
from wesher.common.policy.policy import Policy
from wesher.common.policy.ports import subtract_ports
from wesher.common.wire.limits import DIGEST_SIZE


@lru_cache(maxsize=64)  # any member can ask for it
def digest_policy(policy: Policy) -> bytes:
    """Return a hash of what the rules allow, and of the names and addresses of the guests that they admit.

    The hash doesn't depend on the order of the rules, on how names and ports are spread over them, or on whatever a
    broader rule already allows.
    """
    targets_by_name: dict[str, list[Target]] = {}
    written_grants = policy.grants if policy.is_filtering else []
    for grant in written_grants:
        for name in grant.names:
            targets_by_name.setdefault(name, []).append(grant.target)

    lines = [f"{guest}\n" for guest in policy.select_admitted(policy.guests)]
    for name, targets in targets_by_name.items():
        # A name also has the rights of the broader patterns that match it. For `db`, those are `*`, `d*` and `db*`.
        stem = name.removesuffix("*")
        broader_patterns = {f"{stem[:length]}*" for length in range(len(stem) + 1)} - {name}
        inherited = [target for pattern in broader_patterns for target in targets_by_name.get(pattern, ())]

        for destination in {target.destination for target in targets}:
            here = [target for target in targets if target.destination == destination]
            elsewhere = [target for target in targets if target.destination != destination]
            broader = [target for target in (*inherited, *elsewhere) if target.applies_to(destination)]
            for first, last in subtract_ports(_chain_ports(here), _chain_ports(broader)):
                lines.append(f"{name} {destination or '*'} {first}-{last}\n")

    text = "".join(sorted(lines))
    if not policy.is_filtering:
        text += "unfiltered"
    return blake2b(text.encode(), digest_size=DIGEST_SIZE).digest()


def _chain_ports(targets: Iterable[Target]) -> list[tuple[int, int]]:
    return [ports for target in targets for ports in target.ports]
