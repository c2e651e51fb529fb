"""A Record is compared with the frozen dataclass that it stands in for."""

import pickle
from collections.abc import Callable
from dataclasses import FrozenInstanceError, asdict, dataclass, field, replace
from typing import Any, ClassVar

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.control.record import Record


class Base(Record):
    PATH: ClassVar = "/"

    low: int
    high: int = 1


class Shared(Base):
    secret: int = field(repr=False)

    def __post_init__(self) -> None:
        if self.low > self.high:
            raise ValueError


@dataclass(frozen=True, kw_only=True)
class Compiled:
    low: int
    high: int = 1
    secret: int = field(repr=False)

    __post_init__ = Shared.__post_init__


NUMBERS = st.integers(0, 2)
COMPLETE = st.fixed_dictionaries({"low": NUMBERS, "secret": NUMBERS}, optional={"high": NUMBERS})
VALUES = COMPLETE | st.dictionaries(st.sampled_from(["low", "high", "secret", "PATH"]), NUMBERS)


def observe(kind: Callable[..., Any], values: dict[str, int], changes: dict[str, int]) -> object:
    try:
        first = kind(**values)
        second = replace(first, **changes)
    except (TypeError, ValueError) as error:
        return type(error)
    return asdict(second), repr(first).partition("(")[2], first == second, len({first, second})


@given(VALUES, VALUES)
def test_a_record_behaves_like_a_frozen_dataclass(values: dict[str, int], changes: dict[str, int]) -> None:
    assert observe(Shared, values, changes) == observe(Compiled, values, changes)


def test_records_of_different_classes_differ() -> None:
    class Other(Base):
        pass

    assert Base(low=0) != Other(low=0)


def test_a_record_cannot_be_changed() -> None:
    record = Base(low=0)
    with pytest.raises(FrozenInstanceError):
        record.low = 1
    with pytest.raises(FrozenInstanceError):
        del record.low


def test_root_can_pass_a_record_to_its_reader() -> None:
    record = Shared(low=0, secret=2)
    assert pickle.loads(pickle.dumps(record)) == record
