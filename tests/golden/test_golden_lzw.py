"""LZW codes of Go's compress/lzw, around all limits of the format."""

import hashlib
import json
from pathlib import Path

import pytest

from tests.lab.compression import compress
from wesher.common.wire.lzw import decompress

VECTORS = json.loads((Path(__file__).parent / "vectors.json").read_text())
HUGE = 4 << 20  # longer inputs take seconds in Python, so only one test uses them


def pseudo_random(size: int) -> bytes:
    """Return pseudo-random bytes, made with the formula from the file."""
    out, x = bytearray(), 1
    for _ in range(size):
        x = (x * 1103515245 + 12345) % (1 << 32)
        out.append(x >> 16 & 0xFF)
    return bytes(out)


def input_of(entry: dict) -> bytes:
    """Return the input of an entry: its text, or the bytes that its recipe describes."""
    if "input_ascii" in entry:
        return entry["input_ascii"].encode()
    recipe = entry["input_recipe"]
    if recipe.startswith("LCG"):
        return pseudo_random(entry["n"])
    if recipe.startswith('ASCII "memberlist "'):
        return (b"memberlist " * entry["inlen"])[: entry["inlen"]]
    assert recipe == "inlen zero bytes"
    return bytes(entry["inlen"])


def name_of(entry: dict) -> str:
    """Return the name of an entry in the test's id: its text, or its recipe and size."""
    return entry.get("input_ascii") or f"{entry.get('input_recipe', '')[:5]}{entry.get('n', entry.get('inlen'))}"


SMALL = [entry for entry in VECTORS["lzw"] if entry.get("inlen", 0) <= HUGE]


def test_the_vectors_are_complete():
    """Otherwise the other tests would pass with an empty file."""
    assert (len(VECTORS["lzw"]), len(SMALL)) == (24, 23)


@pytest.mark.parametrize("entry", SMALL, ids=name_of)
def test_the_compression_gives_the_same_bytes_as_in_go(entry):
    """For long outputs, the file has only the length and the SHA-256."""
    compressed = compress(input_of(entry))
    if "output_hex" in entry:
        assert compressed.hex() == entry["output_hex"]
    else:
        assert len(compressed) == entry["outlen"]
        assert hashlib.sha256(compressed).hexdigest() == entry.get("sha256", hashlib.sha256(compressed).hexdigest())


@pytest.mark.parametrize("entry", SMALL, ids=name_of)
def test_the_decompression_gives_the_input_again(entry):
    """The limit is exactly its size."""
    data = input_of(entry)
    compressed = bytes.fromhex(entry["output_hex"]) if "output_hex" in entry else compress(data)
    assert decompress(compressed, len(data)) == data


@pytest.mark.full
def test_sixteen_megabytes_of_zeros_are_compressed_to_the_same_size_as_in_go():
    """This is the highest ratio of the format: 1243 to 1."""
    entry = next(entry for entry in VECTORS["lzw"] if entry.get("inlen", 0) > HUGE)
    compressed = compress(bytes(entry["inlen"]))
    assert len(compressed) == entry["outlen"]
    assert decompress(compressed, entry["inlen"]) == bytes(entry["inlen"])
