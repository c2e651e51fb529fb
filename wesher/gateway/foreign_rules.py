"""Predict what another program's firewall table does with wesher's packets, from its rules in nft's syntax.

Only interfaces, addresses, protocols, destination ports and connection states are understood. Any other match might
apply or not, and a packet counts as dropped only if it is dropped either way: a false alarm would take a working
gateway out of service.

All ports go through the rules together, as a mask: an integer with one bit for each.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import IntEnum
from fnmatch import fnmatchcase
from functools import cache, lru_cache
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Network
from wesher.common.access.rules import Ports

_ALL_TRAFFIC: Final = ((0, 0),)
"""Port 0 stands for every port, and for other protocols too, so no rule about either certainly matches it."""


class Packet(NamedTuple):
    """A class of packets. `state` is "new" for a first packet, or "established" for a reply. `ports` are the
    destination ports after any redirection by wesher's table."""

    arrives_by: frozenset[str]
    leaves_by: frozenset[str]
    source: Network
    destination: Network
    state: str
    protocol: str = "tcp"
    ports: Ports = _ALL_TRAFFIC
    is_redirected: bool = False


class Rule(NamedTuple):
    """`conditions` are in nft's syntax. `action` is "accept", "drop", "reject", "return", "queue", "jump" or "goto",
    or "dnat" for any change of the destination."""

    conditions: str
    action: str
    target: str = ""


Chains = Mapping[str, Sequence[Rule]]


class _Condition(NamedTuple):
    key: str
    is_negated: bool
    values: Sequence[str]


class _Match(IntEnum):
    NO = 0
    MAYBE = 1
    YES = 2


_EVERY_PORT: Final = (1 << 65536) - 1

_MASKS: Final = {_Match.NO: (0, 0), _Match.MAYBE: (_EVERY_PORT, 0), _Match.YES: (_EVERY_PORT, _EVERY_PORT)}

_MAX_CACHED_RULES: Final = 10_000  # each rule is tried with several packets, and again after any rule has changed

_CHAIN: Final = re.compile(r"^\tchain (\S+) \{.*?\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_NOISE: Final = re.compile(
    r'\bcomment "[^"]*"|\bcounter(?: packets \d+ bytes \d+| name "[^"]*")?'
    r'|\blog\b(?: prefix "[^"]*"| flags (?:tcp |ip )?\S+| (?:level|group|snaplen|queue-threshold) \S+)*'
)
_VERDICT_MAP: Final = re.compile(r"(.*) vmap \{ (.*) \}")
_ACTION: Final = re.compile(r"(?:^|\s)(accept|drop|reject|return|queue|jump|goto)(?: +(\S+).*)?\s*$")
_TRANSLATION: Final = re.compile(r'(?:^|\s)(?:dnat|redirect)(?: .*)?$|xt target "?(?:DNAT|REDIRECT)')
_CONDITION: Final = re.compile(
    r"\b([io]if(?:name)?|(?<!original )(?<!reply )ip6? [sd]addr|ct (?:state|status|direction)"
    r"|meta (?:l4|nf)proto|ip protocol|(?:tcp|udp|th) dport) (!= )?(\{[^}]*\}|\S+)"
)
_EXPRESSION: Final = re.compile(r" [.|&!] |\bfib ")
_HEADER: Final = re.compile(r"(?:^|\s)(tcp|udp|icmp|icmpv6) ")
_PROTOCOL_NUMBERS: Final = {"tcp": "6", "udp": "17"}


def parse_nft(listing: str) -> Chains:
    """Return the chains in the output of `nft list table`."""
    return {name: [*_parse_nft_chain(body)] for name, body in _CHAIN.findall(listing)}


def _parse_nft_chain(body: str) -> Iterator[Rule]:
    for line in _NOISE.sub("", re.sub(r",\n\s*", ", ", body)).splitlines():
        if found := _VERDICT_MAP.search(line):
            rules = [f"{found[1]} {entry.replace(' : ', ' ')}" for entry in found[2].split(", ")]
        else:
            rules = [re.sub(r'xt target "?REJECT"?', "reject", line)]
        for rule in rules:
            if action := _ACTION.search(rule):
                yield Rule(rule[: action.start()], action[1], action[2] or "")
            elif " vmap @" in rule:
                yield Rule(rule, "accept")
            elif translation := _TRANSLATION.search(rule):
                yield Rule(rule[: translation.start()], "dnat")


def is_dropped(chains: Chains, first: str, policy: str, packet: Packet) -> bool:
    """Return whether the base chain `first` certainly drops all such packets."""
    return find_dropped_ports(chains, first, policy, packet) == packet.ports


def may_be_dropped(chains: Chains, first: str, policy: str, packet: Packet) -> bool:
    """Return whether the base chain `first` may drop any such packet, as it does if an unknown match applies."""
    dropped, returned = _trace(chains, first, packet, ("drop", "reject", "queue"))
    return bool(dropped or (returned and policy == "drop"))


def find_dropped_ports(chains: Chains, first: str, policy: str, packet: Packet) -> Ports:
    """Return those of the packets' ports at which the base chain `first` certainly drops them."""
    accepted, returned = _trace(chains, first, packet, ("accept", "queue", "dnat"))
    return _list_ranges(_make_mask(packet.ports) & ~(accepted if policy == "drop" else accepted | returned))


def find_translated_ports(chains: Chains, first: str, packet: Packet) -> Ports:
    """Return the ports at which the NAT chain `first` may send such packets elsewhere, such as to a container."""
    return _list_ranges(_trace(chains, first, packet, ("dnat",))[0])


def is_matched(rule: Rule, packet: Packet) -> bool:
    """Return whether the rule certainly applies to all such packets."""
    return not _make_mask(packet.ports) & ~_match_rule(rule.conditions, packet)[1]


def _trace(chains: Chains, first: str, packet: Packet, actions: Collection[str]) -> tuple[int, int]:
    """Return the masks of the ports that may meet one of the `actions`, and of those that may return from `first`."""

    @cache
    def follow(chain: str) -> tuple[int, int]:
        found, returned, pending = 0, 0, _make_mask(packet.ports)
        for conditions, action, target in chains.get(chain, ()):
            possible, certain = _match_rule(conditions, packet)
            if not (possible := possible & pending):
                continue
            if action in actions:
                found |= possible
            elif action == "return":
                returned |= possible
            elif action in ("jump", "goto"):
                found_there, back = follow(target)
                found |= possible & found_there
                if action == "jump":
                    certain &= ~back
                else:
                    returned |= possible & back
            if certain and not (pending := pending & ~certain):
                break
        return found, returned | pending

    return follow(first)


def _make_mask(ports: Ports) -> int:
    """The ranges must not overlap."""
    return sum((2 << last) - (1 << first) for first, last in ports)


def _list_ranges(mask: int) -> Ports:
    return tuple((run.start(), run.end() - 1) for run in re.finditer("1+", f"{mask:b}"[::-1]))


def _match_rule(conditions: str, packet: Packet) -> tuple[int, int]:
    """Return the masks of the ports at which the rule may match, and of those at which it certainly does."""
    known, protocols, has_unknown = _split_conditions(conditions)
    if any(protocol != packet.protocol for protocol in protocols):
        return _MASKS[_Match.NO]
    possible, certain = _MASKS[_Match.MAYBE if has_unknown else _Match.YES]
    for key, is_negated, values in known:
        if key.startswith("ip") and key.startswith("ip6") != (packet.source.version == 6):
            return _MASKS[_Match.NO]
        if key.endswith("dport") and not key.startswith((packet.protocol, "th")):
            return _MASKS[_Match.NO]
        may, must = (
            _match_ports(values, packet) if key.endswith("dport") else _MASKS[_match_values(key, values, packet)]
        )
        if is_negated:
            may, must = ~must, ~may
        possible, certain = possible & may, certain & must
        if not possible:
            break
    return possible, certain


@lru_cache(maxsize=_MAX_CACHED_RULES)
def _split_conditions(conditions: str) -> tuple[Sequence[_Condition], Sequence[str], bool]:
    """Return the conditions that we understand, the protocols that the others imply, and whether there are others."""
    if _EXPRESSION.search(conditions):
        return (), (), True
    known = [
        _Condition(key, bool(negation), re.findall(r'[^\s{},"]+', text))
        for key, negation, text in _CONDITION.findall(conditions)
    ]
    rest = _CONDITION.sub("", conditions)
    return known, _HEADER.findall(rest), bool(rest.strip())


def _match_values(key: str, values: Collection[str], packet: Packet) -> _Match:
    if any(value.startswith("@") for value in values):  # a named set
        return _Match.MAYBE
    if key.startswith(("iif", "oif")):
        names = packet.arrives_by if key.startswith("iif") else packet.leaves_by
        hits = [any(fnmatchcase(name, value) for value in values) for name in names]
        return _Match.YES if all(hits) else _Match.MAYBE if any(hits) else _Match.NO
    if key.endswith("addr"):
        addresses = packet.source if key.endswith("saddr") else packet.destination
        return max(_match_addresses(value, addresses) for value in values)
    if key == "meta nfproto":
        return _Match.YES if f"ipv{packet.source.version}" in values else _Match.NO
    if key == "ct state":
        return _Match.YES if packet.state in values or (packet.is_redirected and "dnat" in values) else _Match.NO
    if key == "ct direction":
        return _Match.YES if ("reply" in values) == (packet.state == "established") else _Match.NO
    if key == "ct status":
        return _Match.NO if [*values] == ["dnat"] and not packet.is_redirected else _Match.MAYBE
    if packet.protocol not in values and _PROTOCOL_NUMBERS[packet.protocol] not in values:
        return _Match.NO
    return _Match.MAYBE if packet.ports == _ALL_TRAFFIC else _Match.YES


def _match_ports(values: Collection[str], packet: Packet) -> tuple[int, int]:
    """Each value is a port, a range or something unknown, such as a named set."""
    mask = 0
    for value in values:
        if packet.ports == _ALL_TRAFFIC or not (found := re.fullmatch(r"(\d+)(?:[-:](\d+))?", value)):
            return _MASKS[_Match.MAYBE]
        mask |= _make_mask(((int(found[1]), int(found[2] or found[1])),))
    return mask, mask


def _match_addresses(value: str, addresses: Network) -> _Match:
    try:
        network = _parse_network(value)
    except ValueError:  # a range
        return _Match.MAYBE
    if not network.overlaps(addresses):
        return _Match.NO
    return _Match.YES if network.prefixlen <= addresses.prefixlen else _Match.MAYBE


@lru_cache(maxsize=_MAX_CACHED_RULES)
def _parse_network(value: str) -> Network:
    return ip_network(value, strict=False)
