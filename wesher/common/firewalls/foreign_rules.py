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

from privhelper.bounds import Network
from wesher.common.ranges import Ranges

EVERY_PORT: Final = ((1, 65535),)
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
    ports: Ranges = _ALL_TRAFFIC
    is_redirected: bool = False


class Rule(NamedTuple):
    """`conditions` are in nft's syntax. `action` is "accept", "drop", "reject", "return", "queue", "jump" or "goto",
    or "dnat" for any change of the destination."""

    conditions: str
    action: str
    target: str = ""


Chains = Mapping[str, Sequence[Rule]]


class BaseChain(NamedTuple):
    """A chain that all packets enter at its `hook`, among the `chains` of its table. `program` is the variant of
    iptables that edits the table, or empty if only nft does."""

    family: str
    table: str
    name: str
    hook: str
    policy: str
    chains: Chains
    program: str


class _Condition(NamedTuple):
    key: str
    is_negated: bool
    values: Sequence[str]


class _ParsedConditions(NamedTuple):
    """A rule's conditions: the `known` ones, whether there are others, and the `protocols` that those others imply."""

    known: Sequence[_Condition]
    protocols: Sequence[str]
    has_unknown: bool


class _Match(IntEnum):
    NO = 0
    MAYBE = 1
    YES = 2


_EVERY_PORT: Final = (1 << 65536) - 1

_MASKS: Final = {_Match.NO: (0, 0), _Match.MAYBE: (_EVERY_PORT, 0), _Match.YES: (_EVERY_PORT, _EVERY_PORT)}
"""For a match that doesn't depend on the port: the masks of the ports that may match, and that certainly do."""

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
_PORT_OR_RANGE: Final = re.compile(r"(?P<first>\d+)(?:[-:](?P<last>\d+))?")  # 80, 80-89 or 80:89
_PROTOCOL_NUMBERS: Final = {"tcp": "6", "udp": "17"}


def parse_nft(listing: str) -> Chains:
    """Return the chains in the output of `nft list table`."""
    return {name: list(_parse_nft_chain(body)) for name, body in _CHAIN.findall(listing)}


def _parse_nft_chain(body: str) -> Iterator[Rule]:
    """Yield those rules of a chain that can decide a packet's fate."""
    unwrapped = re.sub(r",\n\s*", ", ", body)  # nft spreads a long set over several lines
    for line in _NOISE.sub("", unwrapped).splitlines():
        for text in _expand_line(line):
            rule = _parse_rule(text)
            if rule is not None:
                yield rule


def _parse_rule(text: str) -> Rule | None:
    """Return the rule in `text`, or None if it neither has a verdict nor changes the destination."""
    action = _ACTION.search(text)
    if action:
        return Rule(conditions=text[: action.start()], action=action[1], target=action[2] or "")
    if " vmap @" in text:  # we don't read named maps, so this one may accept anything
        return Rule(conditions=text, action="accept")
    translation = _TRANSLATION.search(text)
    if translation:
        return Rule(conditions=text[: translation.start()], action="dnat")
    return None


def _expand_line(line: str) -> list[str]:
    """Return a line of nft's listing as plain rules: one for each entry of a verdict map, or else just one."""
    verdict_map = _VERDICT_MAP.search(line)
    if not verdict_map:
        return [re.sub(r'xt target "?REJECT"?', "reject", line)]

    key, entries = verdict_map.groups()
    return [key + " " + entry.replace(" : ", " ") for entry in entries.split(", ")]


def is_dropped(chains: Chains, first: str, policy: str, packet: Packet) -> bool:
    """Return whether the base chain `first` certainly drops all such packets."""
    return find_dropped_ports(chains, first, policy, packet) == packet.ports


def may_be_dropped(chains: Chains, first: str, policy: str, packet: Packet) -> bool:
    """Return whether the base chain `first` may drop any such packet, as it does if an unknown match applies."""
    dropped, returned = _trace(chains, first, packet, ("drop", "reject", "queue"))
    return bool(dropped or (returned and policy == "drop"))


def find_dropped_ports(chains: Chains, first: str, policy: str, packet: Packet) -> Ranges:
    """Return those of the packets' ports at which the base chain `first` certainly drops them."""
    accepted, returned = _trace(chains, first, packet, ("accept", "queue", "dnat"))
    if policy != "drop":
        accepted |= returned
    return _list_ranges(_make_mask(packet.ports) & ~accepted)


def find_translated_ports(chains: Chains, first: str, packet: Packet) -> Ranges:
    """Return the ports at which the NAT chain `first` may send such packets elsewhere, such as to a container."""
    translated, _ = _trace(chains, first, packet, ("dnat",))
    return _list_ranges(translated)


def is_matched(rule: Rule, packet: Packet) -> bool:
    """Return whether the rule certainly applies to all such packets."""
    _, certain = _match_rule(rule.conditions, packet)
    unmatched = _make_mask(packet.ports) & ~certain
    return not unmatched


def _trace(chains: Chains, first: str, packet: Packet, actions: Collection[str]) -> tuple[int, int]:
    """Send the packet through the chain `first`, and through those that it jumps to.

    The `packet` stands for many destination ports, which are all traced at once. A set of ports is a *mask*, an integer
    with one bit for each port. Return two masks:
    - the ports that may match a rule with one of the `actions`
    - the ports that may return from `first` without a verdict
    """

    @cache
    def follow(chain: str) -> tuple[int, int]:
        """Return the masks `with_action` and `returned`, as if all the packet's ports entered at this chain."""
        with_action = 0  # the ports that may match a rule with one of the `actions`
        returned = 0  # the ports that may go back to the calling chain
        pending = _make_mask(packet.ports)  # the ports that may get as far as the next rule
        for conditions, action, target in chains.get(chain, ()):
            may_match, must_match = _match_rule(conditions, packet)
            may_match &= pending
            if not may_match:
                continue

            # The ports that certainly match never reach the next rule, unless they come back from a jump.
            stopped = must_match
            if action in actions:
                with_action |= may_match
            elif action == "return":
                returned |= may_match
            elif action == "jump":
                with_action_in_target, returned_from_target = follow(target)
                with_action |= may_match & with_action_in_target
                stopped = must_match & ~returned_from_target
            elif action == "goto":  # ports that return from the target return from this chain too
                with_action_in_target, returned_from_target = follow(target)
                with_action |= may_match & with_action_in_target
                returned |= may_match & returned_from_target

            if stopped:
                pending &= ~stopped
            if not pending:
                break

        returned |= pending  # the end of a chain acts like `return`
        return with_action, returned

    return follow(first)


def _make_mask(ports: Ranges) -> int:
    """Return an integer in which bit N is set for each port N. The ranges must not overlap."""
    return sum((2 << last) - (1 << first) for first, last in ports)


def _list_ranges(mask: int) -> Ranges:
    """Return the ports whose bits are set in the mask."""
    bits = f"{mask:b}"[::-1]  # so that port N is at index N
    return tuple((run.start(), run.end() - 1) for run in re.finditer("1+", bits))


def _match_rule(conditions: str, packet: Packet) -> tuple[int, int]:
    """Return two sets of destination ports: those that may meet all the rule's `conditions`, and those that must.

    The two differ if we can't evaluate a condition. Each set is a mask, with one bit for each port. `_MASKS` turns a
    result that holds for every port (NO, MAYBE or YES) into such a pair.
    """
    known_conditions, required_protocols, has_unknown = _split_conditions(conditions)
    if any(protocol != packet.protocol for protocol in required_protocols):
        return _MASKS[_Match.NO]

    # Start with all ports, and let each condition narrow them down. An unknown condition leaves no port certain.
    may_match_all = _EVERY_PORT
    must_match_all = 0 if has_unknown else _EVERY_PORT
    for key, is_negated, values in known_conditions:
        if _is_about_missing_header(key, packet):  # such a condition never matches, even if it is negated
            return _MASKS[_Match.NO]

        if key.endswith("dport"):
            may_match, must_match = _match_ports(values, packet)
        else:
            may_match, must_match = _MASKS[_match_values(key, values, packet)]
        if is_negated:
            # `!= x` is possible wherever `x` isn't certain, and certain wherever `x` isn't possible.
            may_match, must_match = ~must_match, ~may_match

        may_match_all &= may_match
        must_match_all &= must_match
        if not may_match_all:
            break
    return may_match_all, must_match_all


def _is_about_missing_header(key: str, packet: Packet) -> bool:
    """Return whether `key`, such as `ip6 saddr` or `udp dport`, is for another IP version or protocol."""
    if key.startswith("ip"):
        key_version = 6 if key.startswith("ip6") else 4
        return key_version != packet.source.version
    if key.endswith("dport"):
        return not key.startswith((packet.protocol, "th"))  # `th` is the transport header of any protocol
    return False


@lru_cache(maxsize=_MAX_CACHED_RULES)
def _split_conditions(conditions: str) -> _ParsedConditions:
    """Separate the conditions that we understand from the others."""
    if _EXPRESSION.search(conditions):
        return _ParsedConditions(known=(), protocols=(), has_unknown=True)

    known = []
    for key, negation, text in _CONDITION.findall(conditions):
        values = re.findall(r'[^\s{},"]+', text)
        known.append(_Condition(key, is_negated=bool(negation), values=values))

    unknown_text = _CONDITION.sub("", conditions)
    return _ParsedConditions(known, protocols=_HEADER.findall(unknown_text), has_unknown=bool(unknown_text.strip()))


def _match_values(key: str, values: Collection[str], packet: Packet) -> _Match:
    """Return whether the packet's property `key`, which is anything but a port, has one of the `values`."""
    if any(value.startswith("@") for value in values):  # a named set
        return _Match.MAYBE
    if key.startswith("iif"):
        return _match_interfaces(values, packet.arrives_by)
    if key.startswith("oif"):
        return _match_interfaces(values, packet.leaves_by)
    if key.endswith("addr"):
        addresses = packet.source if key.endswith("saddr") else packet.destination
        return max(_match_addresses(value, addresses) for value in values)  # the best match: NO < MAYBE < YES
    if key == "meta nfproto":
        return _Match.YES if f"ipv{packet.source.version}" in values else _Match.NO
    if key.startswith("ct "):
        return _match_connection(key, values, packet)

    # The remaining keys are `meta l4proto` and `ip protocol`.
    if packet.protocol not in values and _PROTOCOL_NUMBERS[packet.protocol] not in values:
        return _Match.NO
    if packet.ports == _ALL_TRAFFIC:  # such a packet stands for other protocols too, which may not match
        return _Match.MAYBE
    return _Match.YES


def _match_interfaces(patterns: Collection[str], interfaces: Collection[str]) -> _Match:
    """Return whether all, some or none of the `interfaces` match one of the `patterns`."""
    hits = []
    for interface in interfaces:
        hits.append(any(fnmatchcase(interface, pattern) for pattern in patterns))
    if all(hits):
        return _Match.YES
    if any(hits):
        return _Match.MAYBE
    return _Match.NO


def _match_connection(key: str, values: Collection[str], packet: Packet) -> _Match:
    """Return whether the packet meets a condition on `ct state`, `ct direction` or `ct status`."""
    if key == "ct state":
        has_state = packet.state in values or (packet.is_redirected and "dnat" in values)
        return _Match.YES if has_state else _Match.NO

    if key == "ct direction":
        wants_reply = "reply" in values
        is_reply = packet.state == "established"
        return _Match.YES if wants_reply == is_reply else _Match.NO

    # Of `ct status`, we only know whether the packet has been redirected.
    if list(values) == ["dnat"]:
        return _Match.YES if packet.is_redirected else _Match.NO
    return _Match.MAYBE


def _match_ports(values: Collection[str], packet: Packet) -> tuple[int, int]:
    """Return the masks of the ports that may be among the `values`, and of those that certainly are.

    If the ports can't be compared, the result is MAYBE: every port may match, and none is certain to.
    """
    mask = 0
    for value in values:
        if packet.ports == _ALL_TRAFFIC:  # the packet has no particular port
            return _MASKS[_Match.MAYBE]
        port_range = _PORT_OR_RANGE.fullmatch(value)
        if not port_range:  # such as a named set
            return _MASKS[_Match.MAYBE]

        first = int(port_range["first"])
        last = int(port_range["last"]) if port_range["last"] else first
        ranges = ((first, last),)
        mask |= _make_mask(ranges)
    return mask, mask  # every value was understood, so each possible match is certain


def _match_addresses(value: str, addresses: Network) -> _Match:
    """Return whether all, some or none of the `addresses` are in `value`. Anything but a network may match."""
    try:
        network = _parse_network(value)
    except ValueError:  # a range
        return _Match.MAYBE
    if not network.overlaps(addresses):
        return _Match.NO
    if network.prefixlen > addresses.prefixlen:  # it has only some of them
        return _Match.MAYBE
    return _Match.YES


@lru_cache(maxsize=_MAX_CACHED_RULES)
def _parse_network(value: str) -> Network:
    return ip_network(value, strict=False)
