"""The lines that `wesher join` writes into an environment file.

A token can come from a stranger, so it only fills in what the administrator has not set. In front of each line, a
comment repeats it. The next `join` replaces both. If the administrator changes one of them, the line is no longer that
of `join`. The lines of `join` come before others, because the last value of a variable counts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from ipaddress import ip_network
from typing import Final

from wesher.host.systemd import read_variables
from wesher.joining.token import Invitation
from wesher.messages import CommandError
from wesher.options import DAEMON_OPTIONS, describe_value

_OPTIONS: Final = {option.env_var: option for option in DAEMON_OPTIONS}

_MARK: Final = "# Written by wesher join: "
_PAIR: Final = re.compile(rf"^{_MARK}((\w+)=.*)\n\1(?:\n|\Z)", re.MULTILINE)
_HEAD: Final = rf"\A(?:(?!{_MARK})#.*\n)*"
"""The comments at the beginning stay there. uninstall.sh knows the packaged file by its first line."""

_PRIVATE_NETS: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
"""The ranges of RFC 1918, RFC 6598 and RFC 4193. No server on the Internet has an address there."""

_UNUSED_DOMAINS: Final = ("alt", "example", "lab", "mesh", "test")
"""Domains in which no server has its name. Others, such as `internal` and `lan`, have servers in clouds and offices."""


def list_mesh_settings(invitation: Invitation) -> dict[str, str]:
    """Return the settings of the mesh. WESHER_JOIN has only DNS names, because the state file keeps the addresses."""
    return {
        "WESHER_JOIN": ",".join(invitation.dns_names),
        "WESHER_OVERLAY_NET": invitation.overlay_net,
        "WESHER_CLUSTER_PORT": str(invitation.cluster_port),
        "WESHER_WIREGUARD_PORT": str(invitation.wireguard_port),
        "WESHER_HOSTS_SUFFIX": invitation.hosts_suffix,
        "WESHER_OWNER": describe_value(invitation.owners),
    }


def remove_written(text: str) -> str:
    """Return the text of an environment file without the lines of `wesher join`."""
    return _PAIR.sub("", text)


def merge_settings(path: str, text: str, values: Mapping[str, str], others: Mapping[str, str]) -> str:
    """Return the text of the environment file `path` with these values. An empty value only removes that of an earlier
    `join`. `others` are the administrator's settings in other places. Raises CommandError if a value contradicts a
    setting of the administrator, or if it is a net or a suffix that only the administrator may choose."""
    own = read_variables(remove_written(text))
    for source, settings in ((path, own), ("the service", others)):
        for name, value in values.items():
            if value and settings.get(name) and not _are_equal(name, settings[name], value):
                raise CommandError(
                    f"{source} has {name}={settings[name]}, but the mesh needs {value}; nothing was changed. Keep this "
                    "setting if you do not trust the mesh; otherwise remove it, and try again"
                )
    wanted = {name: value for name, value in values.items() if value and not own.get(name) and not others.get(name)}
    net = wanted.get("WESHER_OVERLAY_NET")
    if net and not _is_private(net):
        raise CommandError(
            f"the token has the public overlay net {net}, and this machine would send packets for servers there to the "
            f"mesh; nothing was changed. If you want that, write WESHER_OVERLAY_NET={net} into {path}, and try again"
        )
    suffix = wanted.get("WESHER_HOSTS_SUFFIX")
    if suffix and suffix.lower().rpartition(".")[2] not in _UNUSED_DOMAINS:
        raise CommandError(
            f"the token has the hosts suffix {suffix}, and members could take the names of servers in that domain; "
            f"nothing was changed. If you want that, write WESHER_HOSTS_SUFFIX={suffix} into {path}, and try again"
        )
    text = _PAIR.sub(lambda pair: "" if pair[2] in values else pair[0], text)
    lines = [f"{name}={value}\n" for name, value in wanted.items() if value != _OPTIONS[name].default]
    if not lines:
        return text
    # An empty assignment sets nothing, but it would count if it came after the new lines.
    before = rf"{_HEAD}|^[ \t]*(?:{'|'.join(wanted)})[ \t]*=.*(?:\n|\Z)"
    end = [found.end() for found in re.finditer(before, text, re.MULTILINE)][-1]
    head = text[:end] + ("" if text[:end].endswith("\n") or not end else "\n")
    return head + "".join(f"{_MARK}{line}{line}" for line in lines) + text[end:]


def check_owner(place: str, text: str, invited: str) -> None:
    """Raise CommandError if `text`, the WESHER_OWNER in `place`, is another owner than the one in the token. Even that
    of an earlier `join` stays, because everyone who has the cluster key can make a token with another owner."""
    if text and not _are_equal("WESHER_OWNER", text, invited):
        raise CommandError(
            f"the token has {'another' if invited else 'no'} owner, but {place} has WESHER_OWNER={text}; nothing was "
            "changed. Keep this setting if you do not trust the token; otherwise remove it, and try again"
        )


def _are_equal(name: str, text: str, value: str) -> bool:
    parse = _OPTIONS[name].parse
    try:
        return bool(parse(text) == parse(value))
    except ValueError:
        return False


def _is_private(text: str) -> bool:
    net = ip_network(text)
    return any(net[0] in private and net[-1] in private for private in _PRIVATE_NETS)
