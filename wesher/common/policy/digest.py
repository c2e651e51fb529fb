"""The hash by which a member reports its access rules. It is part of the wire format."""

from __future__ import annotations

from collections import defaultdict
from functools import cache, lru_cache
from hashlib import blake2b

from wesher.common.config.ports import Ports
from wesher.common.policy.grants import Target
from wesher.common.policy.policy import Policy
from wesher.common.wire.limits import DIGEST_SIZE


@lru_cache(maxsize=64)  # any member can ask for it
def digest_policy(policy: Policy, *, implies_subnets: bool = False) -> bytes:
    """Return a hash of what the rules allow, and of the names and addresses of the guests that they admit.

    The hash doesn't depend on the order of the rules, on how names and ports are spread over them, or on whatever a
    broader rule already allows. `implies_subnets` gives the hash of wesher 1.0, for which a rule without a destination
    is broader than one with.
    """
    grants = policy.grants if policy.is_filtering else []
    positions_by_name: dict[str, list[int]] = {}
    for position, grant in enumerate(grants):
        for name in grant.names:
            positions_by_name.setdefault(name, []).append(position)

    # A large group's members have the same grants, so work out what those open only once.
    destinations = list(dict.fromkeys(grant.target.destination for grant in grants))
    numbers = [destinations.index(grant.target.destination) for grant in grants]
    enclosing = []
    for destination in destinations:
        inner = Target(destination=destination, is_own=implies_subnets)
        enclosing.append([n for n, outer in enumerate(destinations) if Target(destination=outer).applies_to(inner)])

    @cache
    def describe_own_access(positions: tuple[int, ...], inherited_positions: frozenset[int]) -> list[str]:
        """Return what the grants at the `positions` open beyond the inherited ones, and beyond each other."""
        own_ports: dict[int, list[Ports]] = defaultdict(list)  # by the number of the destination
        inherited_ports: dict[int, list[Ports]] = defaultdict(list)
        for position in positions:
            own_ports[numbers[position]].append(grants[position].target.ports)
        for position in inherited_positions:
            inherited_ports[numbers[position]].append(grants[position].target.ports)

        texts = []
        for number, ports in own_ports.items():
            broader_ports: list[Ports] = []
            for outer in enclosing[number]:
                broader_ports += inherited_ports[outer]
                if outer != number:
                    broader_ports += own_ports.get(outer, ())
            for first, last, protocol in Ports.union(ports) - Ports.union(broader_ports):
                texts.append(f"{destinations[number] or '*'} {first}-{last}{protocol}")
        return texts

    lines = [f"{guest}\n" for guest in policy.select_admitted(policy.guests)]
    for name, positions in positions_by_name.items():
        # A name also has the rights of the broader patterns that match it. For `db`, those are `*`, `d*` and `db*`.
        stem = name.removesuffix("*")
        broader_patterns = {f"{stem[:length]}*" for length in range(len(stem) + 1)} - {name}
        inherited = frozenset(position for other in broader_patterns for position in positions_by_name.get(other, ()))
        lines += [f"{name} {access}\n" for access in describe_own_access(tuple(positions), inherited)]

    text = "".join(sorted(lines))
    if not policy.is_filtering:
        text += "unfiltered"
    return blake2b(text.encode(), digest_size=DIGEST_SIZE).digest()
