"""What an access rule opens, written out again without `Policy`."""

from privhelper.addressing import Address
from privhelper.options import AccessRule


def is_open_to(rule: AccessRule, address: Address | None, port: int) -> bool:
    """Return whether the rule is for this port of `address`, where None is the node itself."""
    is_there = rule.destination is None or (address is not None and address in rule.destination)
    return is_there and rule.covers(port)
