"""Write and read the structs of memberlist's messages, which are encoded in msgpack.

A struct is a map from Go's field names to values, sorted by name (protocol 3.1). The reader also accepts the other
forms that Go's decoders accept (protocol 3.3). It skips unknown fields without building their values, so nested values
need no memory.
"""

from collections.abc import Iterable, Mapping

import msgpack  # type: ignore[import-untyped, unused-ignore]  # no type information published

from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.limits import MAX_BYTE_ARRAY_LENGTH, MAX_STRUCT_FIELDS

_NIL = 0xC0
_ARRAY_TAGS = frozenset({*range(0x90, 0xA0), 0xDC, 0xDD})
_MAP_TAGS = frozenset({*range(0x80, 0x90), 0xDE, 0xDF})


def write_struct(fields: Mapping[bytes, object]) -> bytes:
    """Return the struct as a map, sorted by the bytes of its keys. Signed fields have the form of go-msgpack 0.5.5 (128
    is `cc 80`), which every decoder accepts (protocol 3.2)."""
    packed: bytes = msgpack.packb(dict(sorted(fields.items())), use_bin_type=False)
    return packed


def read_struct(names: tuple[bytes, ...], data: bytes) -> "Fields":
    """Return the struct at the start of `data`, and ignore the bytes after it. Raise WireError if the struct is bad."""
    return StructReader(data).read(names)


class Fields:
    """The known fields of a struct. Each method raises WireError if the value has another type. A missing field or nil
    counts as 0, False or empty."""

    __slots__ = ("_values",)

    def __init__(self, values: Mapping[bytes, object]) -> None:
        self._values = values

    def unsigned(self, name: bytes, bits: int) -> int:
        """Return an unsigned integer of `bits` bits. Raise WireError if the value has another type, or does not fit."""
        value = self._get_integer(name)
        if not 0 <= value < 1 << bits:
            raise _make_field_error(name, f"{value} does not fit {bits} bits")
        return value

    def signed(self, name: bytes) -> int:
        """Return a value of Go's type int. A value above int64 wraps as in Go, so a huge count becomes negative."""
        value = self._get_integer(name)
        return value - (1 << 64) if value >= 1 << 63 else value

    def flag(self, name: bytes) -> bool:
        """Return a bool. Go also reads the integers 0 and 1 as a bool. Raises WireError for anything else."""
        value = self._values.get(name)
        if value is None or (isinstance(value, int) and value in (0, 1)):
            return bool(value)
        raise _make_field_error(name, "not a bool")

    def octets(self, name: bytes) -> bytes:
        """Return bytes, whether they were sent as raw, as bin, or as an array of small integers. Raises WireError for
        anything else."""
        value = self._values.get(name)
        if value is None:
            return b""
        if isinstance(value, bytes):
            return value
        raise _make_field_error(name, "not bytes")

    def text(self, name: bytes) -> str:
        """Return a string. Bytes that are not UTF-8 become surrogates."""
        return self.octets(name).decode("utf-8", "surrogateescape")

    def _get_integer(self, name: bytes) -> int:
        value = self._values.get(name)
        if value is None:
            return 0
        if isinstance(value, int) and not isinstance(value, bool):
            return value
        raise _make_field_error(name, "not an integer")


class StructReader:
    """A reader for the structs in `data`, one after the other."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._unpacker = msgpack.Unpacker(
            raw=True,
            strict_map_key=False,
            object_pairs_hook=tuple,  # builds no dict, so a map as a key raises no TypeError
            max_buffer_size=max(1, len(data)),  # 0 means no limit
            max_str_len=len(data),
            max_bin_len=len(data),
            max_array_len=MAX_BYTE_ARRAY_LENGTH,  # at each level, msgpack allocates the length in the header
            max_map_len=MAX_STRUCT_FIELDS,
            max_ext_len=len(data),
        )
        self._unpacker.feed(data)

    @property
    def offset(self) -> int:
        """The position at which the next struct begins."""
        at: int = self._unpacker.tell()
        return at

    def read(self, names: tuple[bytes, ...]) -> Fields:
        """Consume and return the next struct, or raise WireError. `names` lists its fields in Go's declaration order,
        which is needed if the struct was sent as an array."""
        try:
            return Fields(self._read_known_values(names))
        except _MSGPACK_ERRORS as error:
            raise _to_wire_error(error) from None

    def skip(self) -> None:
        """Skip the next value, whatever its type is. Raise WireError if it is bad."""
        try:
            self._unpacker.skip()
        except _MSGPACK_ERRORS as error:
            raise _to_wire_error(error) from None

    def _read_known_values(self, names: tuple[bytes, ...]) -> dict[bytes, object]:
        """Consume a struct sent as a map, an array or nil, and return the values of the fields in `names`."""
        if self.offset >= len(self._data):
            raise WireError(Reason.TRUNCATED, "no struct")

        tag = self._data[self.offset]
        if tag in _MAP_TAGS:
            return self._read_map(names, self._unpacker.read_map_header())
        if tag in _ARRAY_TAGS:
            return self._read_array(names, self._unpacker.read_array_header())
        if tag != _NIL:
            raise WireError(Reason.MALFORMED, f"a struct cannot begin with {tag:#04x}")
        self._unpacker.skip()
        return {}

    def _read_map(self, names: tuple[bytes, ...], count: int) -> dict[bytes, object]:
        """Consume a map of `count` fields, and return the values of those in `names`."""
        _check_field_count(count)
        values = {}
        for _ in range(count):
            key = self._unpacker.unpack()
            if not isinstance(key, bytes):
                raise WireError(Reason.MALFORMED, "a field name is not text")
            if key in names:
                values[key] = self._read_value()
            else:
                self._unpacker.skip()
        return values

    def _read_array(self, names: tuple[bytes, ...], count: int) -> dict[bytes, object]:
        """Consume an array of `count` values, and return the first ones by their `names`."""
        _check_field_count(count)
        values = {name: self._read_value() for name in names[:count]}
        for _ in range(count - len(values)):
            self._unpacker.skip()
        return values

    def _read_value(self) -> object:
        """Consume the next value, converting an array of integers to bytes."""
        value = self._unpacker.unpack()
        return _array_to_bytes(value) if isinstance(value, list) else value


_MSGPACK_ERRORS = (msgpack.UnpackException, ValueError)


def _array_to_bytes(values: Iterable[object]) -> bytes:
    """Return an array of integers as bytes. Raise WireError for a value that is not an integer, or ValueError for one
    that doesn't fit in a byte."""
    numbers = [value for value in values if isinstance(value, int) and not isinstance(value, bool)]
    if numbers != values:
        raise WireError(Reason.MALFORMED, "an array of something other than bytes")
    return bytes(numbers)  # raises ValueError above 255


def _check_field_count(count: int) -> None:
    if count > MAX_STRUCT_FIELDS:
        raise WireError(Reason.MALFORMED, f"a struct of {count} fields")


def _make_field_error(name: bytes, what: str) -> WireError:
    return WireError(Reason.MALFORMED, f"{name.decode()}: {what}")


def _to_wire_error(error: Exception) -> WireError:
    if isinstance(error, msgpack.OutOfData):
        return WireError(Reason.TRUNCATED, "the struct ends early")
    return WireError(Reason.MALFORMED, f"msgpack: {error or type(error).__name__}")
