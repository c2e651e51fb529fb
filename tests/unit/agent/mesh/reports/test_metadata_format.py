"""The choice of the form in which this node announces its metadata. Go members must be able to read it. A new node gets
the right form at once, and later changes are rare."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.agent.mesh.members import member
from wesher.agent.mesh.reports.metadata_format_selection import HYSTERESIS_S, MetaFormatSelector
from wesher.agent.swim.member import Member
from wesher.common.metadata.node import AddressClaim, MetaFormat
from wesher.common.wire.messages import NodeState

V02, V03 = MetaFormat.V02, MetaFormat.V03
CLAIM = AddressClaim(attempt=0, claim_time=0)
ME = member("me", claim=CLAIM)
PYTHON = member("python", form=V02, claim=CLAIM)


def mesh(*forms: MetaFormat) -> list[Member]:
    """Return this node, and a Go member for each form."""
    return [ME, *(member(f"go-{number}", form=form) for number, form in enumerate(forms))]


def settled(*forms: MetaFormat) -> MetaFormatSelector:
    """Return a selector that has seen these Go members at time 0."""
    selector = MetaFormatSelector(None, None)
    selector.observe(mesh(*forms), 0.0)
    return selector


@pytest.mark.parametrize("members", [[], [ME], [ME, PYTHON], [ME, member("joining", meta=b""), member("x", meta=b"x")]])
def test_without_go_members_the_newer_form_is_used(members):
    """The node is alone, the others are Python nodes, or their metadata cannot be read."""
    selector = MetaFormatSelector(None, None)
    assert not selector.observe(members, 0.0)
    assert not selector.observe(members, 1e6)
    assert (selector.current, selector.requested_format, selector.next_change()) == (V03, None, None)


def test_the_first_go_member_decides_at_once():
    """A node that joins a cluster of 0.2.6 must not wait a minute for its tunnels."""
    selector = MetaFormatSelector(None, None)
    selector.observe([ME, PYTHON], 0.0)
    assert selector.observe(mesh(V02), 0.5)
    assert (selector.current, selector.requested_format, selector.next_change()) == (V02, V02, None)


@pytest.mark.parametrize(
    ("state", "form"),
    [(NodeState.ALIVE, V02), (NodeState.SUSPECT, V02), (NodeState.DEAD, V03), (NodeState.LEFT, V03)],
)
def test_only_live_members_have_a_vote(state, form):
    """A suspect member keeps its vote."""
    selector = MetaFormatSelector(None, None)
    selector.observe([ME, member("go", form=V02, state=state)], 0.0)
    assert selector.current is form


@pytest.mark.parametrize(
    ("first", "then", "outcome"),
    [
        ([V02], [V03], V03),
        ([V03], [V02], V02),
        ([V02], [V02, V03, V03], V03),
        ([V02], [V02, V02, V03], V02),
        ([V02], [V02, V03], V02),
        ([V03], [V02, V03], V03),
        ([V02], [], V03),
        ([V03], [], V03),
    ],
)
def test_the_form_of_most_go_members_is_used_after_a_minute(first, then, outcome):
    """In a tie, the present form stays. Without Go members, it is 0.3 again."""
    selector = settled(*first)
    before = selector.current
    assert not selector.observe(mesh(*then), 100.0)
    assert not selector.observe(mesh(*then), 100.0 + HYSTERESIS_S - 0.1)
    assert selector.current is before
    assert selector.observe(mesh(*then), 100.0 + HYSTERESIS_S) is (outcome is not before)
    assert (selector.current, selector.next_change()) == (outcome, None)


def test_the_selector_returns_the_time_of_its_next_change():
    """The caller need not ask before that time."""
    selector = settled(V02)
    selector.observe(mesh(V03), 100.0)
    selector.observe(mesh(V03), 130.0)
    assert selector.next_change() == 100.0 + HYSTERESIS_S
    assert selector.observe(mesh(V03), 100.0 + HYSTERESIS_S)


def test_a_form_that_is_outvoted_for_less_than_a_minute_stays():
    """When it wins again, the minute begins again."""
    selector = settled(V02)
    selector.observe(mesh(V03), 100.0)
    selector.observe(mesh(V02), 150.0)
    assert selector.next_change() is None
    assert not selector.observe(mesh(V03), 161.0)
    assert selector.next_change() == 161.0 + HYSTERESIS_S


def test_after_a_minute_without_go_members_the_next_one_decides_at_once():
    """The mesh may move from one version to the other. No Go member needs the old form any more."""
    selector = settled(V02)
    selector.observe([ME, PYTHON], 100.0)
    assert selector.observe([ME, PYTHON], 160.0)
    assert selector.observe(mesh(V02), 161.0)
    selector = settled(V03)
    selector.observe([ME], 100.0)
    assert not selector.observe([ME], 160.0)
    assert selector.observe(mesh(V02), 161.0)


def test_a_form_of_an_earlier_run_is_used_until_it_is_outvoted_for_a_minute():
    """The first member that this node meets may be an exception."""
    selector = MetaFormatSelector(None, V02)
    assert selector.current is V02
    assert not selector.observe(mesh(V03), 5.0)
    assert not selector.observe(mesh(V03, V02, V02), 6.0)
    assert selector.current is V02
    selector.observe([ME, PYTHON], 10.0)
    assert selector.observe([ME, PYTHON], 70.0)
    assert (selector.current, selector.requested_format) == (V03, None)


@pytest.mark.parametrize("members", [[], [ME]])
def test_a_node_that_restarts_alone_keeps_the_form_of_the_earlier_run(members):
    """After a power cut, the other nodes may need more time."""
    selector = MetaFormatSelector(None, V02)
    for now in (0.0, 60.0, 3600.0):
        assert not selector.observe(members, now)
    assert (selector.current, selector.requested_format, selector.next_change()) == (V02, V02, None)


@pytest.mark.parametrize("setting", [V02, V03])
@pytest.mark.parametrize("remembered", [None, V02, V03])
def test_a_configured_form_never_changes(setting, remembered):
    """The form of the earlier run is also kept, because no vote was counted."""
    selector = MetaFormatSelector(setting, remembered)
    for now in (0.0, 100.0, 200.0):
        for form in MetaFormat:
            assert not selector.observe(mesh(form), now)
    assert (selector.current, selector.requested_format, selector.next_change()) == (setting, remembered, None)


a_history = st.lists(st.tuples(st.floats(0.0, 40.0), st.lists(st.sampled_from(MetaFormat), max_size=3)), max_size=40)


@given(a_history, st.none() | st.sampled_from(MetaFormat))
def test_a_form_is_kept_for_a_minute_after_go_members_needed_it(history, remembered):
    """This holds in every history. The minute begins when the form is outvoted."""
    selector, now, backed_at = MetaFormatSelector(None, remembered), 0.0, 0.0
    for wait, forms in history:
        now += wait
        before, form = selector.requested_format, selector.current
        changed = selector.observe(mesh(*forms), now)
        assert changed is (selector.current is not form)
        if before is not None and selector.requested_format is not before:
            assert now - backed_at >= HYSTERESIS_S
        if selector.requested_format is not before or 2 * forms.count(selector.current) >= max(len(forms), 1):
            backed_at = now


@given(a_history, st.none() | st.sampled_from(MetaFormat), st.lists(st.sampled_from(MetaFormat), max_size=3))
def test_members_that_stay_get_their_form_at_the_announced_time(history, remembered, last):
    """One call at the time of `next_change` is enough. This time is never more than a minute away."""
    selector, now = MetaFormatSelector(None, remembered), 0.0
    for wait, forms in history:
        now += wait
        selector.observe([*mesh(*forms), PYTHON], now)
    selector.observe([*mesh(*last), PYTHON], now)
    due = selector.next_change()
    if due is not None:
        assert now < due <= now + HYSTERESIS_S
        selector.observe([*mesh(*last), PYTHON], due)
    assert selector.next_change() is None
    votes = [last.count(form) for form in MetaFormat]
    favourites = [form for form, count in zip(MetaFormat, votes, strict=True) if count == max(votes)]
    assert selector.current in favourites if last else selector.current is V03
    assert (selector.requested_format is None) is (last == [])


def test_live_go_members_of_the_minority_cannot_read_the_form():
    """Python nodes can read both forms."""
    members = [*mesh(V02, V02, V03), PYTHON, member("gone", form=V03, state=NodeState.DEAD)]
    selector = MetaFormatSelector(None, None)
    selector.observe(members, 0.0)
    assert selector.get_members_unable_to_read(members) == ["go-2"]
    assert MetaFormatSelector(V03, None).get_members_unable_to_read(members) == ["go-0", "go-1"]


def test_the_form_is_known_if_it_was_configured_saved_or_chosen():
    """Otherwise the node must look at the members before it announces anything."""
    assert MetaFormatSelector(V03, None).is_known
    assert MetaFormatSelector(None, V02).is_known
    selector = MetaFormatSelector(None, None)
    selector.observe([ME], 0.0)
    assert not selector.is_known
    selector.observe([ME, PYTHON], 0.0)
    assert selector.is_known
