"""The digest of a node's rules. tests/contract/test_policy.py compares the rest with the kernel."""

from __future__ import annotations

from ipaddress import ip_address
from itertools import combinations, product

import pytest

from tests.unit.common.policy.oracle import is_open_to
from wesher.common.config.guests import parse_guests
from wesher.common.config.options import parse_access_rules
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.warden.rules import matches_name

NAMES = ("web", "web*", "*", "db1+WEB")
RULES = [*map("".join, product(NAMES, ("", ":192.168.7.0/24", ":192.168.7.5"), ("", ":22", ":23", ":22-23")))]
PROBES = [
    *product(("web", "web1", "db1", "other"), (None, *map(ip_address, ("192.168.7.5", "192.168.7.6"))), (22, 23, 24))
]


@pytest.mark.full
def test_rules_have_the_same_digest_exactly_if_they_allow_the_same() -> None:
    found = set()
    for text in ("none", *RULES, *map(",".join, combinations(RULES, 2))):
        rules = parse_access_rules(text)
        passed = tuple(
            any(matches_name(one.names, name) and is_open_to(one, *target) for one in rules) for name, *target in PROBES
        )
        found.add((digest_policy(Policy(rules)), passed))
    digests, behaviours = map(set, zip(*found, strict=True))
    assert len(digests) == len(behaviours) == len(found) > 300
    assert digest_policy(Policy()) not in digests


@pytest.mark.parametrize("text", ["", "anna-*:22", "anna-mac+anna-pad:22"])
def test_the_digest_covers_exactly_the_guests_that_are_admitted(text: str) -> None:
    def digest(*guests: str) -> bytes:
        return digest_policy(Policy(Policy.parse(text).rules, parse_guests(",".join(guests))))

    mac, pad = "anna-mac=172.27.80.2", "anna-pad=172.27.80.3"
    assert len({digest(), digest(mac), digest(pad), digest("anna-mac=172.27.80.3"), digest(mac, pad)}) == 5
    assert digest(mac, pad) == digest(pad, mac)
    assert (digest("bob=172.27.80.4") == digest()) == bool(text)
