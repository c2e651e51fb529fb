"""The base class of the daemon's answers: a frozen dataclass that is cheap to define.

`dataclass` compiles six methods for every frozen class, which took a sixth of the time of `wesher status`. A command
defines dozens of classes and creates few instances of each, so it is better served by methods that all of them share.
"""

from dataclasses import MISSING, Field, FrozenInstanceError, dataclass, field, fields
from typing import Any, ClassVar, NoReturn, dataclass_transform


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(field,))
class Record:
    """A subclass behaves as if it had `@dataclass(frozen=True, kw_only=True)`, and works with `fields` and `replace`.
    Of the options of `field`, only `default` and `repr` are supported."""

    _fields: ClassVar[tuple[Field[Any], ...]]

    def __init_subclass__(cls) -> None:
        cls._fields = fields(dataclass(cls, init=False, repr=False, eq=False, kw_only=True))  # type: ignore[arg-type]

    def __init__(self, **values: object) -> None:
        for one in self._fields:
            if (value := values.pop(one.name, one.default)) is MISSING:
                raise TypeError(f"{type(self).__name__} needs a value for {one.name}")
            object.__setattr__(self, one.name, value)
        if values:
            raise TypeError(f"{type(self).__name__} has no field {', '.join(values)}")
        self.__post_init__()

    def __post_init__(self) -> None:
        """Override this to raise ValueError if the fields contradict each other."""

    def __setattr__(self, name: str, _value: object) -> NoReturn:
        raise FrozenInstanceError(name)

    def __delattr__(self, name: str) -> NoReturn:
        raise FrozenInstanceError(name)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))

    def __repr__(self) -> str:
        shown = (f"{one.name}={getattr(self, one.name)!r}" for one in self._fields if one.repr)
        return f"{type(self).__name__}({', '.join(shown)})"
