"""Lists of names in one line."""

from __future__ import annotations

import pytest

from wesher.common.wording.text import abbreviate_list


@pytest.mark.parametrize(("texts", "line"), [("", ""), ("a", "a"), ("abc", "a, b, c"), ("abcde", "a, b, c and 2 more")])
def test_a_long_list_ends_with_the_number_of_the_others(texts: str, line: str) -> None:
    """Here the list has at most three names."""
    assert abbreviate_list(list(texts), 3) == line
