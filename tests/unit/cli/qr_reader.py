"""Read a QR code that was drawn for a terminal."""

from __future__ import annotations

import zxingcpp

PIXELS = 4  # width and height of a module in the picture
LIGHT = {" ": (0, 0), "\u2580": (1, 0), "\u2584": (0, 1), "\u2588": (1, 1)}
"""Whether the upper and the lower module of a character are light."""


def decode(drawn: str) -> str:
    """Return the text of a QR code on a terminal, on which blocks are light."""
    rows: list[bytes] = []
    for line in drawn.splitlines():
        for half in (0, 1):
            shades = [255 * LIGHT[character][half] for character in line]
            row = b"".join(bytes([shade] * PIXELS) for shade in shades)
            rows += [row] * PIXELS

    picture = memoryview(b"".join(rows)).cast("B", shape=[len(rows), len(rows[0])])
    (barcode,) = zxingcpp.read_barcodes(picture)
    return str(barcode.text)
