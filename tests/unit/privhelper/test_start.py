"""The text by which the launcher gives its data to the helper. Nothing is lost or changed on the way."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from privhelper.configuration import Configuration
from privhelper.sandbox import Sandbox
from tests.unit.privhelper.strategies import addresses, keys, pinned, printable

numbers = st.integers(0, 2**31 - 1)
descriptors = st.none() | numbers
starts = st.builds(
    Configuration,
    pinned=pinned,
    link=numbers,
    keeps_link=st.booleans(),
    public_key=keys,
    family=numbers,
    resolvers=st.lists(addresses, max_size=3).map(tuple),
    host_name=st.text(max_size=64),
    is_alone=st.booleans(),
    descriptors=st.dictionaries(st.sampled_from(["routing", "changes", "wireguard", "agent", "hosts"]), numbers),
    agent_uid=st.integers(-1, 2**32 - 2),
    linger=st.integers(0, 86400),
    children=st.integers(0, 2),
    log_level=st.sampled_from(["debug", "info", "warn", "error"]),
    log_format=st.sampled_from(["text", "json"]),
    sandbox=st.builds(Sandbox, descriptors, descriptors, numbers, is_strict=st.booleans()),
    remark=st.none() | printable(100),
)


@given(starts)
def test_the_helper_reads_the_data_that_the_launcher_wrote(start: Configuration) -> None:
    """This holds for all values that the options can have."""
    assert start == Configuration.from_json(start.to_json())
