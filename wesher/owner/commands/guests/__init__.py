"""Adding, serving and revoking guests."""

from __future__ import annotations
