"""Which range a new token gets."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_network
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper.bounds import Network
from wesher.common.admission.statements import Token, find_overlapping_tokens
from wesher.common.output.messages import CommandError
from wesher.owner.signing.token_ranges import choose_range, is_inside
from wesher.warden.mesh import MAX_BLOCKED

NET = ip_network("10.0.0.0/24")


def make_token(prefix: str, addresses: Network | str) -> Token:
    return Token(bytes(32), prefix, ip_network(addresses))


@pytest.mark.parametrize(
    ("text", "size", "count"),
    [
        ("10.0.0.0/8", 16384, 40),
        ("10.0.0.0/16", 4096, 16),
        ("10.0.0.0/24", 32, 8),
        ("10.0.0.0/28", 4, 4),
        ("10.0.0.0/30", 1, 2),
        ("fd00::/8", 16384, 40),
        ("fd00::/64", 16384, 40),
        ("fd00::/120", 32, 8),
    ],
)
def test_prefixes_get_disjoint_ranges_until_the_net_is_full(text: str, size: int, count: int) -> None:
    net, tokens = ip_network(text), list[Token]()
    with suppress(CommandError):
        for prefix in (f"group{number}-" for number in range(40)):
            tokens.append(make_token(prefix, choose_range(net, prefix, None, tokens, (), ())))
    ranges = [one.addresses for one in tokens]
    assert [(one.num_addresses, is_inside(one, net)) for one in ranges] == [(size, True)] * count
    assert not any(one.overlaps(other) for one, other in combinations(ranges, 2))
    assert size < MAX_BLOCKED


def test_tokens_for_one_prefix_share_their_range_in_any_case_and_after_a_revocation() -> None:
    token = make_token("Web-", "10.0.0.8/29")
    assert choose_range(NET, "web-", None, [token], (), [NET]) == token.addresses
    assert choose_range(NET, "web-", None, (), [token], [NET]) == token.addresses
    assert not choose_range(NET, "web-eu-", None, [token], (), ()).overlaps(token.addresses)
    successor = make_token("ci-", "10.0.0.0/27")
    assert not choose_range(NET, "web-", None, [successor], [token], ()).overlaps(successor.addresses)


def test_a_revoked_range_is_the_last_to_be_reused_and_one_with_few_nodes_comes_first() -> None:
    revoked, quiet, *busy = NET.subnets(3)
    used = [ip_network(quiet[1]), *(ip_network(address) for one in busy for address in (one[1], one[2]))]
    assert choose_range(NET, "web-", None, (), [make_token("ci-", revoked)], used) == quiet
    assert choose_range(NET, "web-", None, (), (), used) == revoked


@pytest.mark.parametrize(
    ("prefix", "wanted"),
    [
        *(("ci-", one) for one in ("10.0.0.32/27", "10.0.0.0/26", "10.0.0.63/32")),
        *(("ci-", one) for one in ("10.0.1.0/27", "10.0.0.0/23", "fd00::/120", "10.0.0.255/32")),
        ("web-", "10.0.0.64/27"),
    ],
)
def test_the_owner_cannot_ask_for_a_range_that_is_taken_or_useless(prefix: str, wanted: str) -> None:
    tokens = [make_token("web-", "10.0.0.32/27")]
    assert choose_range(NET, "ci-", ip_network("10.0.0.128/25"), tokens, (), ()) == ip_network("10.0.0.128/25")
    with pytest.raises(CommandError):
        choose_range(NET, prefix, ip_network(wanted), tokens, (), ())


_RANGES = [subnet for bits in range(4) for subnet in NET.subnets(bits)]


@given(st.lists(st.builds(make_token, st.sampled_from(["web-", "WEB-", "ci-"]), st.sampled_from(_RANGES)), max_size=5))
def test_any_overlap_between_two_prefixes_is_found(tokens: list[Token]) -> None:
    def is_overlap(one: Token, other: Token) -> bool:
        return one.prefix.lower() != other.prefix.lower() and one.addresses.overlaps(other.addresses)

    found = find_overlapping_tokens(tokens)
    assert is_overlap(*found) if found else not any(is_overlap(*pair) for pair in combinations(tokens, 2))
