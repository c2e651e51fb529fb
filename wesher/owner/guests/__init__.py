"""What the mesh file and the nodes say about guests. Nothing here logs in or asks."""

from __future__ import annotations
