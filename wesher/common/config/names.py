"""The settings that give the mesh further names: `aliases` for nodes and hosts, and `split-dns` for whole domains."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple

from privhelper.bounds import Address, is_foreign_unicast
from wesher.common.config.guests import DOMAIN
from wesher.warden.addressing import MAX_NAME
from wesher.warden.options import Alias
from wesher.warden.rules import HostsVerdict, judge_host_name

MAX_ALIASES: Final = 900
"""With the longest names, the setting then takes 116 kB. Linux passes at most 128 kB in one variable."""

MAX_SPLIT_DOMAINS: Final = 32  # as many as systemd-resolved takes for one interface, before version 246
_MAX_RESOLVERS: Final = 3  # as many as a client has time to ask (common/dns/transport.py)

PLACEHOLDER_PREFIX: Final = "wesher-dns"
"""Starts the names of the interfaces that hold the split domains while there is no tunnel."""

_MAX_DOMAIN_CHARS: Final = 253
_DOMAIN: Final = re.compile(r"((?!-)[a-z0-9_-]{1,63}(?<!-)\.)*[a-z]([a-z0-9-]{0,61}[a-z0-9])?")


class SplitDomain(NamedTuple):
    """A domain whose names, and those of its subdomains, only the `resolvers` are asked for."""

    domain: str
    resolvers: tuple[Address, ...]

    def __str__(self) -> str:
        return f"{self.domain}={'+'.join(map(str, self.resolvers))}"


def is_in_domain(name: str, domain: str) -> bool:
    """Return whether the lower-case `name` is the `domain` itself, or lies below it."""
    return f".{name}".endswith(f".{domain}")


def find_split_domain(domains: Iterable[SplitDomain], name: str) -> SplitDomain | None:
    """Return the one of the `domains` that the lower-case `name` is in, if any."""
    return next((split for split in domains if is_in_domain(name, split.domain)), None)


def describe_target(alias: Alias) -> str:
    """Return the node or the address that an alias stands for."""
    return alias.node or str(alias.address)


def resolve_destinations(item: str, aliases: Mapping[str, Alias]) -> Iterator[tuple[str, str]]:
    """Yield the access rules in an item of `allow` without aliases, each after the node that it is limited to, or "".

    With `nas=192.168.7.20` and `wiki=web1`, `bob:nas:445` becomes `bob:192.168.7.20:445`, and `bob:wiki:443` becomes
    `bob:443` on web1. Whatever is no alias stays as it is, mistakes included.
    """
    names, _, targets = item.partition(":")
    parts = [target.partition(":") for target in targets.split("//")]
    found = [aliases.get(word.lower().removesuffix(f".{DOMAIN}")) for word, _, _ in parts]
    if not any(found):
        yield "", item
        return

    for (word, colon, ports), alias in zip(parts, found, strict=True):
        is_port_range = not colon and re.fullmatch("[0-9-]+", word)  # 8000-8099 would be a valid alias too
        if alias is None or is_port_range:
            yield "", f"{names}:{word}{colon}{ports}"
        elif alias.address is None:
            yield alias.node, f"{names}{colon}{ports}"
        else:
            address = f"[{alias.address}]" if alias.address.version == 6 else alias.address
            yield "", f"{names}:{address}{colon}{ports}"


def parse_aliases(text: str) -> tuple[Alias, ...]:
    """Parse `wiki=web1,nas=192.168.7.20`. Raises ValueError for a malformed entry, a name with two meanings, an alias
    of an alias, or more than MAX_ALIASES."""
    aliases = tuple(dict.fromkeys(_parse_alias(part.strip()) for part in text.split(",")))
    if len(aliases) > MAX_ALIASES:
        raise ValueError(f"{len(aliases)} aliases are too many; list at most {MAX_ALIASES}")
    check_aliases_agree(aliases, {})
    return aliases


def check_aliases_agree(aliases: Iterable[Alias], known: dict[str, Alias]) -> None:
    """Add the `aliases` to the `known` ones, by name. Raises ValueError if a name then has two meanings, or is both an
    alias and the node of one."""
    for alias in aliases:
        other = known.setdefault(alias.name, alias)
        if other != alias:
            raise ValueError(
                f"{alias.name} stands for both {describe_target(other)} and {describe_target(alias)}; keep one of them"
            )

    for alias in known.values():
        label = get_first_label(alias.node)
        if label == alias.name:
            raise ValueError(f"{alias.name} is that node's name already; delete the alias")
        if label in known:
            target = describe_target(known[label])
            raise ValueError(f"{alias.name} stands for {label}, which is an alias too; write {alias.name}={target}")


def get_first_label(node: str) -> str:
    """Return the `db1` of `db1.example.com`, in lower case. The node is also known as db1.mesh."""
    label, _, _ = node.lower().partition(".")
    return label


def _parse_alias(text: str) -> Alias:
    name, _, target = text.lower().partition("=")
    if not name or not target:
        raise ValueError(f"'{text}' is not a valid alias; use NAME=NODE or NAME=ADDRESS, as in wiki=web1")
    if judge_host_name(name) is HostsVerdict.ADDRESS_LITERAL:
        raise ValueError(f"'{text}' starts with an address; put the name first, as in nas=192.168.7.20")
    if judge_host_name(name) is not HostsVerdict.ACCEPTED:
        raise ValueError(f"'{name}' cannot be an alias; use letters, digits and dashes, and no reserved name")
    if "." in name:
        label = get_first_label(name)
        raise ValueError(f"an alias has no domain; write {label}={target}, which also resolves as {label}.{DOMAIN}")

    if target.count(":") > 1 or re.fullmatch(r"[0-9./:]+", target):
        return Alias(name, address=_parse_host_address(target))
    if judge_host_name(target) is not HostsVerdict.ACCEPTED or len(target) > MAX_NAME:
        raise ValueError(f"'{target}' is not the name of one node; write a single node or address, without a port")
    return Alias(name, node=target)


def _parse_host_address(text: str) -> Address:
    try:
        address = ip_address(text)
    except ValueError:
        raise ValueError(f"'{text}' is not a valid IP address; use that of one host, without a port or a /") from None
    if "%" in text or not is_foreign_unicast(address):
        raise ValueError(f"no host in a subnet has the address {text}; use one such as 192.168.7.20")
    return address


def parse_split_dns(text: str) -> tuple[SplitDomain, ...]:
    """Parse `office.example=192.168.7.1+192.168.7.2,corp=192.168.7.1+192.168.7.2`. Raises ValueError for a malformed
    entry, too many, or domains with different resolvers."""
    domains = tuple(dict.fromkeys(_parse_split_domain(part.strip()) for part in text.split(",")))
    if len(domains) > MAX_SPLIT_DOMAINS:
        raise ValueError(f"{len(domains)} domains are too many; list at most {MAX_SPLIT_DOMAINS}")

    first, *others = domains
    for other in others:
        if other.domain == first.domain:
            raise ValueError(f"{first.domain} is listed twice; list it once, with + between its resolvers")
        if set(other.resolvers) != set(first.resolvers):
            raise ValueError(
                f"{first} and {other} have different resolvers, but systemd-resolved takes one list for the whole "
                "mesh; name the same ones for all domains, and have those forward the others"
            )
    return domains


def _parse_split_domain(text: str) -> SplitDomain:
    written_domain, _, addresses = text.lower().partition("=")
    if not addresses:
        raise ValueError(f"'{text}' names no resolver; write office.example=192.168.7.1, with + before a second one")

    domain = written_domain.removeprefix("*").strip(".")  # as other programs and DNS zones have it
    if len(domain) > _MAX_DOMAIN_CHARS or not _DOMAIN.fullmatch(domain):
        raise ValueError(f"'{written_domain}' is not a valid domain; use one such as office.example")
    if is_in_domain(domain, DOMAIN) or is_in_domain(domain, "localhost"):
        raise ValueError(f"no resolver is asked for names in {domain}; use your network's own domain")

    resolvers = tuple(dict.fromkeys(map(_parse_host_address, addresses.split("+"))))
    if len(resolvers) > _MAX_RESOLVERS:
        raise ValueError(f"{domain} has {len(resolvers)} resolvers; list at most {_MAX_RESOLVERS}")
    return SplitDomain(domain, resolvers)
