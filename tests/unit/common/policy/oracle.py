"""What an access rule opens, written out again without `Policy`."""

from privhelper.bounds import Address
from wesher.warden.options import AccessRule


def is_open_to(rule: AccessRule, address: Address | None, port: int, protocol: str = "tcp") -> bool:
    """Return whether the rule is for this port of `address`, where None is the node itself."""
    is_there = address is None if rule.destination is None else address is not None and address in rule.destination
    is_listed = any(first <= port <= last and named in ([], [protocol]) for first, last, *named in rule.ports)
    return is_there and (is_listed or not rule.ports)
