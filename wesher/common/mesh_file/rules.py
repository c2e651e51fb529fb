"""The access rules and assertions in a mesh file. Nodes know nothing of groups, so these are written out here."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from typing import Final

from wesher.common.config.options import (
    MAX_ACCESS_CHARS,
    NO_RULES,
    format_access_rules,
    parse_access_rule,
    parse_rule_item,
)
from wesher.common.mesh_file.inventory import Inventory, require_list
from wesher.common.policy.grants import Grant
from wesher.warden.options import AccessRule

_MAX_WRITTEN_OUT_CHARS: Final = 32 << 20
"""For the whole file. That is a group of 1,000 long names in the rules of 1,000 sections, no two of which are alike."""


class RuleReader:
    """Reads the rules of one file. The methods raise ValueError for an invalid rule, and if the groups make the file's
    rules grow beyond all reason."""

    def __init__(self, inventory: Inventory) -> None:
        self._inventory = inventory
        self._chars_left = _MAX_WRITTEN_OUT_CHARS
        # Many sections have the same rules.
        self._format_list = cache(self._format_rules)
        self._read_assertion = cache(self._parse_assertion)

    def format_allow(self, value: object) -> str:
        """Return the value of `allow`, a list or a comma-separated string, as the settings file has it."""
        rules = _split_rules(value) if isinstance(value, str) else require_list("allow", value)
        return self._format_list(tuple(rules))

    def read_assertions(self, key: str, value: object) -> list[Grant]:
        """Return what must-allow or must-deny is about. An assertion that only names empty groups is left out."""
        grants = map(self._read_assertion, require_list(key, value))
        return [grant for grant in grants if grant is not None]

    def _parse_assertion(self, rule: str) -> Grant | None:
        who, target = _split_rule(rule)
        names = self._write_out(who)
        return Grant.parse(names + target) if names else None

    def _format_rules(self, rules: Sequence[str]) -> str:
        pairs = [_split_rule(rule) for rule in rules]
        names_by_who = {who: self._write_out(who) for who in dict.fromkeys(who for who, _ in pairs)}

        # If several rules combine a large group with others, give it rules of its own, so that it is only listed once.
        if sum(map(len, names_by_who.values())) > MAX_ACCESS_CHARS:
            pairs = [(word, target) for who, target in pairs for word in who.split("+")]
            names_by_who = {word: self._write_out(word) for word in dict.fromkeys(word for word, _ in pairs)}

        items = [(names_by_who[who], target) for who, target in pairs if names_by_who[who]]
        return _join_items(items) or NO_RULES

    def _write_out(self, who: str) -> str:
        """Return the names of a rule with each group replaced by its members, all in lower case."""
        names: list[str] = []
        for word in dict.fromkeys(who.split("+")):
            names += self._inventory.expand(word)
        text = "+".join(names).lower()

        self._chars_left -= len(text)
        if self._chars_left < 0:
            raise ValueError(
                f"with their groups written out, the file's rules exceed {_MAX_WRITTEN_OUT_CHARS >> 20} MiB; put a "
                'rule that many nodes share into one section, such as ["web*"]'
            )
        return text


@lru_cache(maxsize=64)
def fit_rules(text: str) -> str:
    """Return a value of `allow` that several sections have added to, in a shorter form if it is too long."""
    if len(text) <= MAX_ACCESS_CHARS:
        return text
    pieces = (item.partition(":") for item in text.split(","))
    return _join_items([(names, colon + target) for names, colon, target in pieces])


def _join_items(items: Sequence[tuple[str, str]]) -> str:
    """Return the value of `allow` for rules that are each split into their names and the rest. They stay as they are
    written, unless that is too long."""
    if sum(len(names) + len(target) + 1 for names, target in items) - 1 <= MAX_ACCESS_CHARS:
        return ",".join(names + target for names, target in items)
    return format_access_rules(list(_parse_items(items)))


def _parse_items(items: Iterable[tuple[str, str]]) -> Iterator[AccessRule]:
    parse_names = cache(parse_access_rule)  # each list of names only once, however many rules have it
    for names, target in items:
        if target or names != NO_RULES:
            for rule in parse_rule_item(f"anybody{target}"):
                yield rule._replace(pattern=parse_names(names).pattern)


def _split_rule(rule: str) -> tuple[str, str]:
    """Return whom a rule admits, and the rest of it from the colon on. Raises ValueError if that rest is invalid."""
    if "," in rule:
        raise ValueError("a rule cannot contain a comma; write each as a string of its own, with + between ports")
    if " " in rule:
        raise ValueError(f"'{rule}' has a space; write a rule as in anna+bob:22+8000-8099")
    parse_rule_item(rule)  # even if its groups are empty
    who, colon, target = rule.removesuffix(":*").partition(":")  # nodes of any release know a rule without ports
    return who, colon + target


def _split_rules(text: str) -> list[str]:
    """Return the rules in a comma-separated string. Raises ValueError if only some of them have ports or a destination,
    because `anna,bob:22` reads as one rule, but would open every port to anna."""
    texts = text.split(",")
    if " " in text:
        raise ValueError("allow cannot have spaces; write a list, with each rule as a string of its own")
    rules = [parse_access_rule(rule) for rule in texts]  # a group counts even if it is empty
    forms = {(bool(rule.ports), rule.destination is not None) for rule in rules}
    without_ports = [rule for rule, text in zip(rules, texts, strict=True) if not rule.ports and text[-2:] != ":*"]
    if without_ports and len(forms) > 1:
        raise ValueError(
            f"a comma ends a rule, so this would open every port to {without_ports[0].pattern}; put + between names, "
            'as in "anna+bob:22", or write a list, with each rule as a string of its own'
        )
    return texts
