"""The errors of the wire protocol: `WireError` for received bytes, `UnsendableError` for bytes to be sent."""

from enum import StrEnum


class Reason(StrEnum):
    """Why received bytes were dropped. `Node.counters` counts errors by reason."""

    # about a whole packet or stream
    EMPTY = "empty"  # no bytes, or a layer without content
    TOO_LARGE = "too_large"  # larger than limits.py allows, or announces such a size
    TRUNCATED = "truncated"  # shorter than announced
    LABEL = "label"  # has a label (protocol 1.8), so it belongs to another mesh
    PLAINTEXT = "plaintext"  # not encrypted
    ENCRYPTION_VERSION = "encryption_version"  # not version 1
    UNDECRYPTABLE = "undecryptable"  # no key of the keyring fits: another mesh, an attacker, or damage
    CRC = "crc"
    # about a layer inside
    COMPRESSION = "compression"  # not LZW, or not a valid code stream
    NESTING = "nesting"  # more layers than any node sends
    TOO_MANY = "too_many"  # more parts or entries than any node sends
    # about one message
    UNSUPPORTED_TYPE = "unsupported_type"  # an unknown type, or one that is not allowed there
    MALFORMED = "malformed"  # not msgpack, or a field with a wrong type or range
    BAD_NAME = "bad_name"
    BAD_ADDRESS = "bad_address"  # neither 4 nor 16 bytes
    BAD_META = "bad_meta"
    BAD_VSN = "bad_vsn"  # protocol versions that would break each push/pull with them (protocol 4.3)
    BAD_STATE = "bad_state"


class WireError(Exception):
    """Received bytes are invalid. Count the error by `code`, and drop the bytes. `detail` is for the log."""

    def __init__(self, code: Reason, detail: str) -> None:
        super().__init__(code, detail)
        self.code: str = code.value
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.code}: {self.detail}"

    def strip_traceback(self) -> "WireError":
        """Clear this error's traceback and `__context__`, and return it. Call this before storing the error, because
        both keep the received bytes in memory."""
        self.__traceback__ = self.__context__ = None
        return self


class UnsendableError(AssertionError):
    """A bug: this node was about to send bytes that other nodes would misread or crash on (protocol 8.2). Unlike an
    `assert`, the check also works under `python -O`."""
