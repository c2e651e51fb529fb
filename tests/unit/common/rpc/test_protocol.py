"""The messages between wesher-owner and `wesher rpc`."""

from __future__ import annotations

import pytest

from wesher.common.rpc.protocol import Apply, ReviewSettings, SettingsReview, decode, encode


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        (ReviewSettings(values=()), b"GetPlan"),
        (SettingsReview(present=(), digest=None), b"Plan"),
        (Apply(values=(), digest=""), b"Apply"),
    ],
)
def test_a_message_has_the_name_by_which_every_release_knows_it(message: object, kind: bytes) -> None:
    line = encode(message)
    assert line.split()[1] == kind
    assert decode(line, ReviewSettings, SettingsReview, Apply) == message
