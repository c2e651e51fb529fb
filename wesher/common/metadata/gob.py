"""A decoder for wesher metadata in Go's gob encoding.

A gob stream is self-describing: messages that define types come first, followed by one with a value of such a type. The
caller picks fields by name, as Go does, so unknown fields are simply ignored.

Only the types that wesher nodes send are supported: structs, bytes, strings, and types that encode themselves. Any
other is refused. The input can come from any member, but no number in it can cause much work, because every element
takes at least one byte.

Layout (docs/internals/memberlist-protocol.md, 7.3 to 7.5; Go's documentation of encoding/gob):

    stream      = { length:uint  -T:int  definition }  length:uint  T:int  value
    uint        = one byte below 128, else the byte 256 - n and n big-endian bytes
    int         = uint: bit 0 says "complement", the other bits are the number
    struct      = { delta:uint >= 1  value }  0            fields that are zero are left out
    definition  = 3  1 name-and-id  1 count:uint { name-and-id }  0 0      a struct with these fields
                | 6  1 name-and-id  0 0                                    a type that encodes itself
    name-and-id = 1 length:uint name  1 T:int  0
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

_BYTES, _STRING = 5, 6  # Go's ids of these types
_STRUCT, _BINARY_MARSHALER = 3, 6  # the kinds of definitions
_MAX_NESTING = 2  # nodeMeta, and in it the IPNet of wesher 0.2


class GobError(ValueError):
    """The bytes are not a struct that a wesher node sends. Any member can send such bytes."""


@dataclass(frozen=True, slots=True)
class Opaque:
    """A value that its Go type encoded by itself (BinaryMarshaler), for example a netip.Addr."""

    data: bytes


GobValue: TypeAlias = "bytes | str | Opaque | dict[str, GobValue]"
_Fields: TypeAlias = list[tuple[str, int]]


def decode(data: bytes) -> dict[str, GobValue]:
    """Return the fields of the first value in a gob stream, by their Go names. The sender omits fields with a zero
    value. As in Go, trailing bytes are ignored. Raises GobError unless that value is a struct of supported types."""
    stream = _Reader(data)
    types: dict[int, _Fields | None] = {}
    while True:
        message = _Reader(stream.read_bytes())
        type_id = message.read_int()
        if type_id >= 0:  # the value; the definitions before it have negated ids
            break
        types[-type_id] = message.read_definition()

    value = message.read_value(type_id, types)
    if not isinstance(value, dict):
        raise GobError("the value is not a struct")
    return value


@dataclass(slots=True)
class _Reader:
    """A cursor in a stream or in one of its messages. Every method advances it, and may raise GobError."""

    data: bytes
    at: int = field(default=0, init=False)

    def read_raw(self, size: int) -> bytes:
        if size > len(self.data) - self.at:
            raise GobError("a length exceeds the bytes that are left")
        self.at += size
        return self.data[self.at - size : self.at]

    def read_uint(self) -> int:
        first = self.read_raw(1)[0]
        if first < 128:
            return first
        return int.from_bytes(self.read_raw(256 - first), "big")

    def read_int(self) -> int:
        bits = self.read_uint()
        return ~(bits >> 1) if bits & 1 else bits >> 1

    def read_bytes(self) -> bytes:
        return self.read_raw(self.read_uint())

    def read_string(self) -> str:
        return self.read_bytes().decode("utf-8", "surrogateescape")

    def expect(self, number: int) -> None:
        """Read a uint, and raise GobError unless it is `number`."""
        if self.read_uint() != number:
            raise GobError("a type definition in another layout")

    def read_definition(self) -> _Fields | None:
        """Read a type definition. Return the names and type ids of a struct's fields, or None for an opaque type."""
        kind = self.read_uint()
        self.expect(1)
        self.read_name_and_id()  # Go ignores them too
        if kind == _BINARY_MARSHALER:
            return None
        if kind != _STRUCT:
            raise GobError("a type that metadata never uses")

        self.expect(1)
        field_count = self.read_uint()
        return [self.read_name_and_id() for _ in range(field_count)]

    def read_name_and_id(self) -> tuple[str, int]:
        self.expect(1)
        name = self.read_string()
        self.expect(1)
        type_id = self.read_int()
        self.expect(0)
        return name, type_id

    def read_value(self, type_id: int, types: dict[int, _Fields | None], depth: int = 0) -> GobValue:
        """Read one value; `depth` is the number of structs around it."""
        if type_id == _BYTES:
            return self.read_bytes()
        if type_id == _STRING:
            return self.read_string()
        if type_id not in types:
            raise GobError("a value of a type that metadata never uses")

        fields = types[type_id]
        if fields is None:
            return Opaque(self.read_bytes())
        if depth == _MAX_NESTING:
            raise GobError("nested more than 2 deep")
        return self.read_struct(fields, types, depth)

    def read_struct(self, fields: _Fields, types: dict[int, _Fields | None], depth: int) -> dict[str, GobValue]:
        """Read the values of a struct's `fields`, and return them by name. Each value is preceded by how far its field
        comes after the previous one, and 0 ends the struct."""
        values: dict[str, GobValue] = {}
        index = -1
        while delta := self.read_uint():
            index += delta
            if index >= len(fields):
                raise GobError("a field that its struct type does not have")
            name, field_type = fields[index]
            values[name] = self.read_value(field_type, types, depth + 1)
        return values
