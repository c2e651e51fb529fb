"""Expect a fault by its code and values, so that rewording it in wesher/common/wording/faults.py doesn't break a test.

    assert_reports(done.stdout, Fault.CLOCK_BEHIND, number=180)
    assert findings(node) == [f"no tunnel to {name}: " + expect(Fault.PEER_TOO_MANY)]
    until(lambda: expect_cause(Fault.HOSTS_REPLACED).is_in(daemon.stderr_text()), 10, "the log reports it")

A value that you leave out matches anything within a line. Fixes are worded for a wesher that was started by hand.
"""

from __future__ import annotations

import re
from typing import Final, Self

from wesher.common.wording.faults import Diagnosis, Fault

_ANYTHING: Final = "…"


class Wording:  # noqa: PLW1641 - it equals many strings, so it can have no hash
    """Expected text, which equals every string that fits it.

    It isn't a string itself, because `wording not in output` would then be true whenever a value was left out.
    """

    def __init__(self, text: str) -> None:
        self._text = text
        self.pattern = re.compile(".*?".join(map(re.escape, text.split(_ANYTHING))))

    def is_in(self, output: str) -> bool:
        return self.pattern.search(output) is not None

    def is_start_of(self, output: str) -> bool:
        return self.pattern.match(output) is not None

    def count_in(self, output: str) -> int:
        return len(self.pattern.findall(output))

    def __eq__(self, output: object) -> bool:
        return isinstance(output, str) and self.pattern.fullmatch(output) is not None

    def __add__(self, suffix: str | Wording) -> Wording:
        return Wording(self._text + as_wording(suffix)._text)

    def __radd__(self, prefix: str) -> Wording:
        return Wording(prefix + self._text)

    def __repr__(self) -> str:
        return repr(self._text)


def as_wording(words: str | Wording) -> Wording:
    return words if isinstance(words, Wording) else Wording(words)


class _Value(str):
    """A value that can also stand in for a `Name`, as long as it needs no quoting in a command."""

    @property
    def argument(self) -> Self:
        return self


def _fill_in(fault: Fault, values: dict[str, object]) -> Diagnosis:
    if unknown := values.keys() - fault.fields:
        raise TypeError(f"{fault.name} has no field {min(unknown)}")
    return fault(**{field: _Value(values.get(field, _ANYTHING)) for field in fault.fields})


def expect(fault: Fault, **values: object) -> Wording:
    """Expect the cause, followed by the fix."""
    return Wording(str(_fill_in(fault, values)))


def expect_cause(fault: Fault, **values: object) -> Wording:
    return Wording(_fill_in(fault, values).cause)


def expect_fix(fault: Fault, **values: object) -> Wording:
    if not fault.remedy:
        raise TypeError(f"{fault.name} has no fix, and every output contains an empty text")
    return Wording(_fill_in(fault, values).remedy)


def assert_reports(output: str, fault: Fault, **values: object) -> None:
    """Assert that `output` contains the fault's cause, followed by its fix."""
    expected = expect(fault, **values)
    assert expected.is_in(output), f"expected {fault.name}, {expected}, in:\n{output}"
