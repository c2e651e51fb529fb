"""The settings that `wesher join` writes to an environment file.

A token may come from a stranger, so it only fills in what the administrator hasn't set. To recognise our own lines
later, we put a comment above each that repeats it. The next `join` replaces only intact pairs, so editing either half
makes the line the administrator's. Our lines go first, because the last assignment wins.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Network
from wesher.common.admission.token import Invitation
from wesher.common.config.changes import ANY_MARK, JOIN_MARK
from wesher.common.config.options import DAEMON_OPTIONS, NODE_NAME_OPTION, OPTIONS_BY_NAME, describe_value
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import SETTINGS_FILE, read_variables

_OPTIONS: Final = {option.env_var: option for option in (*DAEMON_OPTIONS, NODE_NAME_OPTION)}

_PAIR: Final = re.compile(rf"^{ANY_MARK}((\w+)=.*)\n\1(?:\n|\Z)", re.MULTILINE)
"""An assignment below the comment that repeats it. Group 1 is the assignment, and group 2 its variable."""

_HEAD: Final = rf"\A(?:(?!{ANY_MARK})#.*\n)*"
"""The leading comments stay on top, because a purge recognises the packaged file by its first line."""

_PRIVATE_NETS: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
"""RFC 1918, RFC 6598 and RFC 4193: no server on the Internet has an address here."""

_UNUSED_DOMAINS: Final = ("alt", "example", "lab", "mesh", "test")
"""Top-level domains without real servers. Others, such as `internal` and `lan`, are used in clouds and offices."""

_DIVERTS: Final = "would divert traffic for servers in that range to the mesh"


def list_mesh_settings(invitation: Invitation) -> dict[str, str]:
    """Return the settings in a token as environment variables."""
    settings = {
        # Only the contacts that have a DNS name or a port. Plain addresses go to the state file instead.
        "WESHER_JOIN": ",".join(map(str, invitation.lasting_contacts)),
        "WESHER_OVERLAY_NET": invitation.overlay_net,
        "WESHER_CLUSTER_PORT": str(invitation.cluster_port),
        "WESHER_WIREGUARD_PORT": str(invitation.wireguard_port),
        "WESHER_HOSTS_SUFFIX": invitation.hosts_suffix,
        "WESHER_OWNER": describe_value(invitation.owners),
    }

    # Only an autoscaling token has a grant, and with it an address range. For other tokens, the variable is omitted
    # instead of emptied, so that a node keeps the address that an earlier autoscaling token gave it.
    if invitation.grant is not None:
        settings["WESHER_ADDRESS_RANGE"] = str(invitation.grant.addresses)
    if invitation.node_name:
        settings["WESHER_NODE_NAME"] = invitation.node_name
    return settings


def strip_join_settings(text: str) -> str:
    """Return an environment file's text without the lines that `wesher join` wrote."""
    return _PAIR.sub("", text)


def merge_settings(path: str, text: str, values: Mapping[str, str], others: Mapping[str, str]) -> str:
    """Return `text`, the content of the environment file `path`, with the token's `values` merged in.

    The values replace what an earlier `join` wrote for the same variables, and an empty value is not written. The
    administrator's settings are never replaced, whether they are in the file or, like `others`, in the service.

    Raises CommandError if a value conflicts with one of the administrator's, or is an overlay net or hosts suffix that
    is too risky to accept from a token.
    """
    administrator_settings = read_variables(strip_join_settings(text))
    _refuse_conflicts(path, administrator_settings, values)
    _refuse_conflicts("the service", others, values)

    new_values = {}
    for name, value in values.items():
        is_set_by_administrator = administrator_settings.get(name) or others.get(name)
        if value and not is_set_by_administrator:
            new_values[name] = value
    refuse_risky_values(path, new_values)

    text_without_old_values = _remove_pairs(text, values.keys())
    return _insert_pairs(text_without_old_values, new_values)


def _refuse_conflicts(source: str, settings: Mapping[str, str], values: Mapping[str, str]) -> None:
    """Raise CommandError if the administrator's `settings` in `source` contradict one of the mesh's `values`."""
    for name, value in values.items():
        if value and settings.get(name) and not _parse_to_same_value(name, settings[name], value):
            raise CommandError(
                f"{source} has {name}={settings[name]}, but the mesh needs {value}; nothing was changed. If you "
                "trust the mesh, remove that setting and try again"
            )


def refuse_risky_values(path: str, values: Mapping[str, str]) -> None:
    """Raise CommandError for a token's setting with which the mesh could stand in for real servers, or get into this
    host's own networks."""
    settings = Settings(values)
    risks = {}

    net = settings.get_explicit("overlay-net")
    if net and not _is_private_net(ip_network(net)):
        risks["overlay-net"] = f"the public overlay net {net}, which {_DIVERTS}"
    for subnet in settings.list_subnets("accept-routes"):
        if not _is_private_net(subnet):
            risks["accept-routes"] = f"a route to the public subnet {subnet}, which {_DIVERTS}"

    suffix = settings.get_explicit("hosts-suffix")
    if suffix and not _is_unused_domain(suffix):
        risks["hosts-suffix"] = f"the hosts suffix {suffix}, which would let nodes impersonate servers in that domain"

    # Aliases are no such risk: each only gets the lines that a node of that name would, and leads into the mesh.
    for domain, _ in settings.split_dns:
        if not _is_unused_domain(domain):
            risks["split-dns"] = f"split-dns for {domain}, which would let the mesh answer for all names in that domain"

    for name in ("routes", "forward-from"):
        if subnets := settings.get_explicit(name):
            risks[name] = f"{name}={subnets}, which would connect this host's own networks to the mesh"

    for name, risk in risks.items():
        fix = _suggest_setting(path, name, settings.get_explicit(name))
        raise CommandError(f"the token has {risk}; nothing was changed. To accept it, {fix} and try again")


def _remove_pairs(text: str, variables: Collection[str]) -> str:
    """Return `text` without the lines that an earlier `join` wrote for these `variables`."""

    def drop_if_listed(pair: re.Match[str]) -> str:
        return "" if pair[2] in variables else pair[0]

    return _PAIR.sub(drop_if_listed, text)


def _insert_pairs(text: str, values: Mapping[str, str]) -> str:
    """Return `text` with a pair of lines for each of the `values` that isn't the default: a comment that repeats the
    assignment, and the assignment itself."""
    pairs = ""
    for name, value in values.items():
        if value != _OPTIONS[name].default:
            assignment = f"{name}={value}\n"
            comment = JOIN_MARK + assignment
            pairs += comment + assignment
    if not pairs:
        return text

    position = _find_insertion_point(text, values.keys())
    head = text[:position]
    if head and not head.endswith("\n"):
        head += "\n"
    return head + pairs + text[position:]


def _find_insertion_point(text: str, variables: Collection[str]) -> int:
    """Return the offset in `text` below its leading comments, and below every assignment of these `variables`.

    Only empty assignments can be left. They set nothing, but would override ours if they came later.
    """
    any_variable = "|".join(variables)
    assignment = rf"^[ \t]*(?:{any_variable})[ \t]*=.*(?:\n|\Z)"
    matches = re.finditer(f"{_HEAD}|{assignment}", text, re.MULTILINE)  # _HEAD always matches, even in an empty file
    return max(match.end() for match in matches)


def check_owner(place: str, text: str, invited: str) -> None:
    """Raise CommandError if `text`, the WESHER_OWNER in `place`, differs from the token's. Even an owner from an
    earlier `join` is kept, because anyone with the cluster key can forge a token with another one."""
    if text and not _parse_to_same_value("WESHER_OWNER", text, invited):
        which = "a different" if invited else "no"
        raise CommandError(
            f"the token has {which} owner, but {place} has WESHER_OWNER={text}; nothing "
            "was changed. Get a new token or, if this one is up to date, remove that setting"
        )


def _suggest_setting(path: str, name: str, value: str) -> str:
    """Return how to set an option in the file `path`. That may be a container's, which `wesher set` doesn't know."""
    if path.startswith(SETTINGS_FILE):
        return f"run `sudo wesher set {name}={shlex.quote(value)}`"
    return f"add {OPTIONS_BY_NAME[name].env_var}={value} to {path}"


def _parse_to_same_value(name: str, text: str, value: str) -> bool:
    parse = _OPTIONS[name].parse
    try:
        if name == "WESHER_OWNER":  # each node may list them in its own order
            return set(parse(text)) == set(parse(value))
        return bool(parse(text) == parse(value))
    except ValueError:
        return False


def _is_unused_domain(domain: str) -> bool:
    _, _, top_level = domain.lower().rpartition(".")
    return top_level in _UNUSED_DOMAINS


def _is_private_net(net: Network) -> bool:
    return any(net[0] in private and net[-1] in private for private in _PRIVATE_NETS)
