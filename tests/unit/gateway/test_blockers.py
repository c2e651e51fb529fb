"""The commands that open another program's firewall for a gateway."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from wesher.common.firewalls.foreign_rules import BaseChain, parse_nft
from wesher.gateway import blockers
from wesher.gateway.blockers import Flow, find_blockers

TO_OFFICE = Flow("wgoverlay", ip_network("10.0.0.0/8"), ip_network("192.168.7.0/24"), frozenset(["eth1"]))
QUERY = Flow("wesher-guests", ip_network("172.31.87.2"), ip_network("172.31.87.1"), frozenset(), "input")

REJECT = "reject with icmpx admin-prohibited"
STRICT = "ct status dnat jump filter_INPUT_dnat"


def warn(monkeypatch: pytest.MonkeyPatch, flow: Flow, table: str, **chains: list[str]) -> str:
    """Return the warning about a table of nftables, whose first chain is at the flow's hook."""
    listing = "".join(
        f"\tchain {name} {{\n" + "".join(f"\t\t{rule}\n" for rule in rules) + "\t}\n" for name, rules in chains.items()
    )
    base = BaseChain("inet", table, next(iter(chains)), flow.hook, "accept", parse_nft(listing), program="")
    monkeypatch.setattr(blockers, "read_base_chains", lambda *_: [base])
    return "".join(blocker.warning for blocker in find_blockers([flow]))


def test_only_an_opening_that_a_reload_undoes_is_called_temporary(monkeypatch: pytest.MonkeyPatch) -> None:
    assert warn(monkeypatch, TO_OFFICE, "firewalld", filter_FORWARD=[REJECT]).endswith("sudo firewall-cmd --reload")
    assert "until the next reload" in warn(monkeypatch, TO_OFFICE, "filter", forward=[REJECT])


@pytest.mark.parametrize("zone", ["accept", REJECT])
def test_a_strict_firewalld_is_told_of_the_redirected_queries(monkeypatch: pytest.MonkeyPatch, zone: str) -> None:
    """It rejects them before any zone sees them, and its table is locked against nft. The command was tried by
    hand, with firewalld 2.3 and nftables 1.1."""
    warning = warn(monkeypatch, QUERY, "firewalld", filter_INPUT=[STRICT, zone], filter_INPUT_dnat=[REJECT])
    assert warning.endswith(
        "run: sudo firewall-cmd --permanent --add-rich-rule='rule family=ipv4 destination address=172.31.87.1/32 "
        "forward-port port=53 protocol=udp to-port=653' && sudo firewall-cmd --reload"
    )

    opened = ["ct original proto-dst 53 accept", REJECT]
    assert warn(monkeypatch, QUERY, "firewalld", filter_INPUT=[STRICT, zone], filter_INPUT_dnat=opened) == ""
