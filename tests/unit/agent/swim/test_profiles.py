"""The timing profiles: `lan` and `wan` have memberlist's values, and those of `mesh` fit a bad line."""

from __future__ import annotations

import json
import re
from dataclasses import asdict

import pytest

from tests.tools.timing.measurements import FILE, MAIN
from tests.tools.timing.runs import LATE, ROUND_TRIP
from wesher.agent.swim.config import SwimConfig, suspicion_timeout
from wesher.common.config.timing import PROFILES

MEMBERLIST_VALUES = {
    #                             lan    wan
    "probe_interval":             (1.0,  5.0),
    "probe_timeout":              (0.5,  3.0),
    "indirect_checks":            (3,    3),
    "suspicion_mult":             (4,    6),
    "suspicion_max_timeout_mult": (6,    6),
    "push_pull_interval":         (30.0, 60.0),
    "gossip_interval":            (0.2,  0.5),
    "gossip_nodes":               (3,    4),
    "gossip_to_the_dead":         (30.0, 60.0),
    "retransmit_mult":            (4,    4),
    "awareness_max_multiplier":   (8,    8),
    "stream_timeout":             (10.0, 30.0),
    "probe_overlap":              (1,    1),
}  # fmt: skip
"""The values from section 6 of the protocol. TCPTimeout is `stream_timeout` here. memberlist's probes never overlap."""


@pytest.mark.parametrize("field", MEMBERLIST_VALUES)
def test_the_profiles_lan_and_wan_have_memberlists_values(field):
    """A user who knows memberlist's presets can expect the same times."""
    assert tuple(getattr(SwimConfig.profile(name), field) for name in ("lan", "wan")) == MEMBERLIST_VALUES[field]


def test_the_first_of_the_three_profiles_is_weshers_own():
    """The option `--profile` accepts these names."""
    assert PROFILES == ("mesh", "lan", "wan")
    assert len({SwimConfig.profile(name) for name in PROFILES}) == 3


@pytest.mark.parametrize("name", ["", "LAN", "local", "mesh "])
def test_an_unknown_name_of_a_profile_is_refused(name):
    """The error lists the known names."""
    with pytest.raises(ValueError, match=re.escape(f"{name!r} is not a profile; choose one of mesh, lan, wan")):
        SwimConfig.profile(name)


def test_a_probe_of_the_mesh_profile_has_time_for_intermediaries():
    """A probe can get an ack through a relay, and a nack, even with the longest round trip.

    In memberlist's LAN profile, there is only time for a direct ack.
    """
    mesh, lan = SwimConfig.mesh(), SwimConfig.lan()
    for config, relays, nacks in ((mesh, True, True), (lan, False, False)):
        deadline = config.probe_interval * config.probe_overlap
        assert config.probe_timeout > 1.5 * ROUND_TRIP
        assert (config.probe_timeout + 2 * ROUND_TRIP < deadline) is relays
        assert (2 * config.probe_timeout + ROUND_TRIP < deadline) is nacks


@pytest.mark.parametrize("size", [3, 10, 100])
def test_a_slow_member_can_refute_a_suspicion_in_the_mesh_profile(size):
    """The member reads the suspicion up to 2.5 s late. Its refutation leaves with the next gossip round."""
    mesh = SwimConfig.mesh()
    shortest = suspicion_timeout(mesh.suspicion_mult, size, mesh.probe_interval)
    assert shortest > LATE[1] + ROUND_TRIP + 2 * mesh.gossip_interval


def test_the_measurements_were_made_with_the_present_profiles():
    """After a change of a profile, measure again with `python -m tests.tools.timing run`, `table` and `plot`."""
    assert json.loads(FILE.read_text())["profiles"] == {name: asdict(SwimConfig.profile(name)) for name in MAIN}
