"""Take the split domains away from the host's other links, and give them back when no mesh needs them any more.

systemd-resolved has no priorities. A link with the same domain would get the queries too, and one with a longer domain
would get them alone, and any DHCP server can hand out either. So such a *rival* domain has to leave that link. What
the link had before is noted in a *loan*.

NetworkManager and VPN clients set their domains again whenever something changes, which ends the loan. With
systemd-networkd, ours override its own until we revert them, so we do that when the link's network changes.
"""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from glob import glob
from typing import Final, NamedTuple

from wesher.common.config.names import is_in_domain
from wesher.common.host.files import read_text, write_file
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.launcher.names.split_dns import get_name, is_mesh_link, read_domains, revert_link, set_domains

_LOANS_FILE: Final = "/run/wesher-priv/borrowed-domains.json"

_STAND_IN: Final = "~wesher.invalid"
"""Replaces a link's last routing domain. A link without any would get all queries that no other link asks for."""


class Loan(NamedTuple):
    """The domains that a link has `had`, and those that we have `left` it. `network` is from `_identify_network`, or
    empty unless the domains came from systemd-networkd's files or leases."""

    had: list[str]
    left: list[str]
    network: str


def is_rival(domain: str, split_domains: Collection[str]) -> bool:
    """Return whether a link with `domain` gets queries for one of the `split_domains`, although another has that."""
    return any(is_in_domain(get_name(domain), split_domain) for split_domain in split_domains)


def take_rivals(split_domains: Collection[str], interfaces: Collection[str]) -> tuple[list[str], bool]:
    """Leave no rival of the `split_domains` on any link but the meshes' own, and give back all other domains. Return
    the rivals that have been taken, and whether every link has obeyed. Raises UserError.

    The meshes' `interfaces` are spared by name, because wireguard-go creates one before it is marked as ours.
    systemd-resolved hears of changes in systemd-networkd a moment later, so call this again after each change.
    """
    old_loans = _read_loans()
    domains_by_index = read_domains()

    loans = {}
    is_complete = True
    for index, link in socket.if_nameindex():
        domains = domains_by_index.get(index, [])
        loan = old_loans.get(index)
        if loan is not None and sorted(domains) not in (sorted(loan.left), sorted(loan.had)):
            loan = None  # the link's manager has set new domains
        had = domains if loan is None else loan.had
        left = _remove_rivals(had, split_domains)
        if (loan is None and left == had) or link in interfaces or is_mesh_link(link):
            continue

        try:
            if loan is not None and loan.network:
                has_expired = left == had or loan.network != _identify_network(index)
                if has_expired and "DNS" not in _list_overridden(index):
                    revert_link(link)
                    continue

            if left != had:
                loans[index] = Loan(had, left, _identify_source(index) if loan is None else loan.network)
                _write_loans(old_loans | loans)  # first, in case we are killed
            if sorted(domains) != sorted(left):
                set_domains(link, left)
                messages.warn(f"split-dns has changed the DNS domains of {link} from {domains} to {left}")
        except UserError as error:  # the other links must not wait for this one
            messages.warn(str(error))
            is_complete = False
            if loan is not None:
                loans[index] = loan

    _write_loans(loans)
    return [domain for loan in loans.values() for domain in loan.had if domain not in loan.left], is_complete


def _remove_rivals(domains: Sequence[str], split_domains: Collection[str]) -> list[str]:
    left = [domain for domain in domains if not is_rival(domain, split_domains)]
    had_routing_domain = any(domain.startswith("~") for domain in domains)
    if had_routing_domain and not any(domain.startswith("~") for domain in left):
        left.append(_STAND_IN)
    return left


def _identify_source(index: int) -> str:
    """Return the `network` for a new loan."""
    network = _identify_network(index)
    return "" if not network or _list_overridden(index) else network


def _identify_network(index: int) -> str:
    """Return a text that changes whenever systemd-networkd may have other domains for the link, or "" if it doesn't
    manage the link."""
    with suppress(OSError):
        state = read_text(f"/run/systemd/netif/links/{index}")
        for network_file in re.findall(r"(?m)^NETWORK_FILE=(.+)", state):
            drop_ins = glob(f"/*/systemd/network/{os.path.basename(network_file)}.d/*.conf")
            files = [os.stat(path).st_ctime_ns for path in (network_file, *sorted(drop_ins))]
            leased = re.findall(r"(?m)^DOMAIN.*", read_text(f"/run/systemd/netif/leases/{index}"))
            connections = read_text(f"/sys/class/net/{socket.if_indextoname(index)}/carrier_changes")
            return json.dumps([files, leased, connections])
    return ""


def _list_overridden(index: int) -> list[str]:
    """Return which of the link's DNS settings in systemd-networkd somebody has set with resolvectl, and would lose if
    we reverted them. Before version 250, it doesn't tell."""
    from wesher.common.service.dbus import call_service  # noqa: PLC0415 - most users of this module don't need jeepney

    try:
        path = f"/org/freedesktop/network1/link/_3{index}"
        link = json.loads(call_service("org.freedesktop.network1", path, "org.freedesktop.network1.Link", "Describe"))
    except OSError:
        return []
    settings = ("DNS", "SearchDomains", "RouteDomains")
    return [name for name in settings if any(entry.get("ConfigSource") == "runtime" for entry in link.get(name, ()))]


def _read_loans() -> dict[int, Loan]:
    return {int(index): Loan(*loan) for index, loan in json.loads(read_text(_LOANS_FILE) or "{}").items()}


def _write_loans(loans: dict[int, Loan]) -> None:
    """Save the loans if there is room. Without them, the domains only come back when the links next connect."""
    with suppress(OSError):
        if not loans:
            os.unlink(_LOANS_FILE)
        elif loans != _read_loans():
            write_file(_LOANS_FILE, json.dumps(loans).encode(), durable=False)
