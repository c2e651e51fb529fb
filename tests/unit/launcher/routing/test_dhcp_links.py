"""The links with a DHCP client, according to ifupdown's files."""

from __future__ import annotations

import pytest

from wesher.launcher.routing.dhcp_links import parse_dhcp_links


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("auto lo eth0\niface lo inet loopback\n\niface eth0 inet dhcp\n", ["eth0"]),
        ("  iface\teth0 \\\n  inet dhcp\r\niface eth1 inet static\n  address 10.0.0.2/24\n", ["eth0"]),
        ("iface eth0\n  use dhcp\niface eth1\n  address 10.0.0.2/24\n", ["eth0"]),
        ("iface wlan0 inet manual\n  wpa-roam /etc/wpa.conf\n", ["wlan0"]),
        ("#iface eth0 inet dhcp\niface eth0 inet static\n  # use dhcp\niface eth0 inet6 dhcp\niface ", []),
    ],
    ids=["Debian", "odd white space", "ifupdown-ng", "roaming", "none"],
)
def test_a_link_counts_if_its_stanza_asks_for_an_ipv4_lease(text: str, names: list[str]) -> None:
    assert parse_dhcp_links(text) == names
