"""The text by which the launcher gives its data to the warden. Nothing is lost or changed on the way."""

from __future__ import annotations

from ipaddress import ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper.sandbox import Sandbox
from tests.unit.warden.strategies import addresses, keys, pinned, printable
from wesher.common.config.options import LOG_LEVELS
from wesher.launcher.helper.warden_start import encode_configuration
from wesher.warden.configuration import Configuration
from wesher.warden.log import Log

numbers = st.integers(0, 2**31 - 1)
descriptors = st.none() | numbers
starts = st.builds(
    Configuration,
    pinned=pinned,
    link=numbers,
    keeps_link=st.booleans(),
    public_key=keys,
    helper_pid=numbers,
    helper_port=numbers,
    hosts_identity=st.none() | st.tuples(numbers, numbers),
    resolvers=st.lists(addresses, max_size=3).map(tuple),
    host_name=st.text(max_size=64),
    link_address=st.none() | addresses,
    blocked=st.lists(addresses, max_size=3).map(tuple),
    inherited=st.dictionaries(keys, st.none() | addresses, max_size=3),
    inherited_ips=st.dictionaries(keys, st.lists(addresses.map(ip_network), max_size=3).map(tuple), max_size=3),
    revoked=st.frozensets(keys, max_size=3),
    greeting=st.binary(),
    access_sets=st.dictionaries(printable(64), printable(64), max_size=3),
    descriptors=st.dictionaries(st.sampled_from(["routing", "changes", "helper", "agent", "names"]), numbers),
    agent_uid=st.integers(-1, 2**32 - 2),
    linger=st.integers(0, 86400),
    children=st.integers(0, 2),
    log=st.builds(Log, st.sampled_from(LOG_LEVELS), st.booleans(), st.booleans(), st.booleans()),
    sandbox=st.builds(Sandbox, descriptors, descriptors, numbers, is_strict=st.booleans()),
    remark=st.none() | printable(100),
)


@pytest.mark.full
@given(starts)
def test_the_warden_reads_the_data_that_the_launcher_wrote(start: Configuration) -> None:
    """This holds for all values that the options can have."""
    assert start == Configuration.from_json(encode_configuration(start))
