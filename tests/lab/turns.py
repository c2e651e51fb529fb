"""The host profile of each live test. It follows from the test's name, so it is the same in every run.

WESHER_LAB_HOST=docker gives docker's machines to every test that can run on them. If a test cannot run on all profiles,
it names the right ones and the reason: `pytest.mark.hosts("plain", because="it lists every interface")`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final
from zlib import crc32

import pytest

from tests.lab.hosts import HOSTS, PLAIN

CHOSEN: Final = "WESHER_LAB_HOST"
EACH: Final = "each"
"""The value of WESHER_LAB_HOST with which the original's scenarios run on all profiles."""

FOR_SCENARIOS: Final = ("cloud", "hidden", "router")
"""The profiles that are only for the scenarios of the original.

On `router`, a start takes 5 s of processor time. On `cloud`, the first node corrects its address after a member has
joined. It loses the packets of these two seconds. On `hidden`, many tests cannot reach the machine that they join.
"""

ON_REQUEST: Final = ("proxmox", "cilium", "vrf")
"""The profiles that a test only gets by naming them. Many tests expect their address on eth0, or list the routing
rules."""

IN_TURN: Final = tuple(name for name in HOSTS if name not in (*FOR_SCENARIOS, *ON_REQUEST))
"""The profiles that all tests share."""

IPV4: Final = tuple(PLAIN if name == "clouds" else name for name in IN_TURN if "." in HOSTS[name].address)
on_ipv4: Final = pytest.mark.hosts(*IPV4, because="it writes IPv4 addresses of the lab")


def in_turn(test: str, among: Sequence[str] = ()) -> str:
    """Return the profile that the environment chooses. If it is not in `among`, return the profile for the test's name.
    A test without `among` can run on each profile.

    Print the profile, because pytest shows this output for a failed test.
    """
    chosen = os.environ.get(CHOSEN, EACH)
    if chosen not in (*HOSTS, EACH):
        raise pytest.UsageError(f"{CHOSEN}={chosen} is no host profile; give {EACH} or one of {', '.join(HOSTS)}")
    turn = among or IN_TURN
    host = chosen if chosen in (among or HOSTS) else turn[crc32(test.encode()) % len(turn)]
    print(f"host profile: {host} ({CHOSEN}={host} chooses it)")
    return host


def host_of(item: pytest.Item) -> str:
    """Return the host profile for a test."""
    mark = item.get_closest_marker("hosts")
    return in_turn(item.nodeid, mark.args if mark else ())
