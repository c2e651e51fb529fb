"""Give one text to each parser that is too small for a target of its own: those of keys, ports, deadlines and names,
of the owner's record, of the resolver's and ssh's configuration, and of the host's firewall. Promises:

- The parsers of keys, ports, deadlines and names raise only ValueError, and the others nothing.
- A deadline is in the future, and ports and names are the same after they have been stored.
- An alias is fit for the hosts file, and no domain could be taken for an option of resolvectl.
"""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import ip_network

from wesher.common.admission.encoding import parse_node_keys, parse_signature
from wesher.common.admission.fingerprint import read_fingerprint
from wesher.common.config.names import parse_aliases, parse_split_dns
from wesher.common.config.options import describe_value
from wesher.common.config.ports import Ports
from wesher.common.dns.files import parse_hosts
from wesher.common.firewalls.foreign_rules import parse_nft
from wesher.common.host.deadlines import parse_deadline
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.launcher.identity.keys import _decode_text, _parse_private_key
from wesher.owner.remote.connection import _parse_proxy_command, _parse_proxy_jump
from wesher.owner.signing.record import parse_record
from wesher.warden.resolvers import parse_resolv_conf

_NOW = 1_800_000_000


def check(data: bytes) -> None:
    text = _decode_text(data)
    for parse in (OwnerEntry.parse, parse_node_keys, parse_signature):
        with suppress(ValueError):
            parse(text)
    with suppress(ValueError):
        assert parse_deadline(text, _NOW) > _NOW
    with suppress(ValueError):
        ports = Ports.parse(text)
        assert Ports.decode(ports.encode()) == ports
    with suppress(ValueError):
        aliases = parse_aliases(text)
        assert parse_aliases(describe_value(aliases)) == aliases
        assert all(re.fullmatch("[a-z0-9_-]{1,63}", name) and bool(node) != bool(at) for name, node, at in aliases)
    with suppress(ValueError):
        domains = parse_split_dns(text)
        assert parse_split_dns(describe_value(domains)) == domains
        assert all(re.fullmatch("[a-z0-9_][a-z0-9_.-]*", split.domain) for split in domains)
    with suppress(ValueError):
        assert len(_parse_private_key(data)) == 32

    read_fingerprint(text)
    parse_record(text, ip_network("10.70.0.0/16"))
    parse_resolv_conf(text)
    parse_hosts(text, "wgoverlay")
    _parse_proxy_jump(text)
    _parse_proxy_command(text)
    parse_nft(text)
