"""Predict what another program's firewall table does with wesher's packets, from its rules in nft's syntax.

Only interfaces, addresses, protocols, destination ports and connection states are understood. Any other match might
apply or not, and a packet counts as dropped only if it is dropped either way: a false alarm would take a working
gateway out of service.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum, IntEnum, auto
from fnmatch import fnmatchcase
from functools import cache, lru_cache
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Network


class Packet(NamedTuple):
    """A class of packets. `state` is "new" for a first packet, or "established" for a reply. `port` is the destination
    port after any redirection by wesher's table, and 0 stands for all."""

    arrives_by: frozenset[str]
    leaves_by: frozenset[str]
    source: Network
    destination: Network
    state: str
    protocol: str = "tcp"
    port: int = 0
    is_redirected: bool = False


class Rule(NamedTuple):
    """`conditions` are in nft's syntax. `action` is "accept", "drop", "reject", "return", "queue", "jump" or "goto"."""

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


class _Fate(Enum):
    ACCEPTED = auto()
    DROPPED = auto()
    RETURNED = auto()


_MAX_CACHED_RULES: Final = 10_000  # each rule is tried with several packets, and again after any rule has changed

_CHAIN: Final = re.compile(r"^\tchain (\S+) \{.*?\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_NOISE: Final = re.compile(
    r'\bcomment "[^"]*"|\bcounter(?: packets \d+ bytes \d+| name "[^"]*")?'
    r'|\blog\b(?: prefix "[^"]*"| flags (?:tcp |ip )?\S+| (?:level|group|snaplen|queue-threshold) \S+)*'
)
_VERDICT_MAP: Final = re.compile(r"(.*) vmap \{ (.*) \}")
_ACTION: Final = re.compile(r"(?:^|\s)(accept|drop|reject|return|queue|jump|goto)(?: +(\S+).*)?\s*$")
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


def is_dropped(chains: Chains, first: str, policy: str, packet: Packet) -> bool:
    """Return whether the base chain `first` certainly drops all such packets."""

    @cache
    def find_fates(chain: str) -> frozenset[_Fate]:
        fates: set[_Fate] = set()
        for rule in chains.get(chain, ()):
            if (match := _match_rule(rule.conditions, packet)) is _Match.NO:
                continue
            if rule.action in ("jump", "goto"):
                possible = find_fates(rule.target)
            else:
                others = {"drop": _Fate.DROPPED, "reject": _Fate.DROPPED, "return": _Fate.RETURNED}
                possible = frozenset([others.get(rule.action, _Fate.ACCEPTED)])
            if rule.action == "jump" and _Fate.RETURNED in possible:
                fates |= possible - {_Fate.RETURNED}
                continue
            fates |= possible
            if match is _Match.YES:
                return frozenset(fates)
        return frozenset([*fates, _Fate.RETURNED])

    return find_fates(first) <= ({_Fate.DROPPED, _Fate.RETURNED} if policy == "drop" else {_Fate.DROPPED})


def _match_rule(conditions: str, packet: Packet) -> _Match:
    known, protocols, has_unknown = _split_conditions(conditions)
    if any(protocol != packet.protocol for protocol in protocols):
        return _Match.NO
    result = _Match.MAYBE if has_unknown else _Match.YES
    for key, is_negated, values in known:
        if key.endswith("addr") and key.startswith("ip6") != (packet.source.version == 6):
            return _Match.NO
        if key.endswith("dport") and not key.startswith((packet.protocol, "th")):
            return _Match.NO
        match = _match_values(key, values, packet)
        result = min(result, _Match(_Match.YES - match) if is_negated else match)
        if result is _Match.NO:
            break
    return result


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
    if key.endswith("dport"):
        return max(_match_port(value, packet.port) for value in values)
    if key == "meta nfproto":
        return _Match.YES if f"ipv{packet.source.version}" in values else _Match.NO
    if key == "ct state":
        return _Match.YES if packet.state in values or (packet.is_redirected and "dnat" in values) else _Match.NO
    if key == "ct direction":
        return _Match.YES if ("reply" in values) == (packet.state == "established") else _Match.NO
    if key == "ct status":
        return _Match.NO if [*values] == ["dnat"] and not packet.is_redirected else _Match.MAYBE
    return _Match.MAYBE if packet.protocol in values or _PROTOCOL_NUMBERS[packet.protocol] in values else _Match.NO


def _match_port(value: str, port: int) -> _Match:
    """`value` is a port or a range. A `port` of 0 stands for all."""
    if not port or not (found := re.fullmatch(r"(\d+)(?:[-:](\d+))?", value)):
        return _Match.MAYBE
    return _Match.YES if int(found[1]) <= port <= int(found[2] or found[1]) else _Match.NO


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
