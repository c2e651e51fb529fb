"""The comparison of an agent's options with those of a separate helper."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.agent.configs import config
from wesher.agent.helper.session import _check_options
from wesher.common.config.changes import check_settings
from wesher.common.config.options import PINNED_OPTIONS
from wesher.common.config.start_options import build_pinned
from wesher.launcher.plan import _list_expected_options


def test_the_agent_starts_whichever_pinned_options_both_services_are_given() -> None:
    options = replace(check_settings({}), explicit_names=frozenset(option.name for option in PINNED_OPTIONS))
    expected = _list_expected_options(options)
    assert "mtu" in dict(expected)
    _check_options(config(expected_pinned_options=expected), build_pinned("web1", options))
