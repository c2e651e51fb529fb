"""The file in which an exit node keeps its filter for the other nodes' public addresses (common/policy/exit_filter.py).

It is separate from the guests' file, because the filter has to be there before the first guest is.
"""

from __future__ import annotations

import json
import os
from typing import Final

from wesher.common.host.files import read_text
from wesher.common.parsing.bounded_json import parse_json, to_json
from wesher.common.parsing.formats import StoredFile
from wesher.common.policy.exit_filter import ExitFilter

EXIT_FILTER_FILE: Final = "/etc/wireguard/wesher-guests.exit-filter"


def read_exit_filter() -> ExitFilter | None:
    """Return the saved filter, which is empty if there is none, or None if its file is damaged or unreadable, or has
    a later format."""
    try:
        text = read_text(EXIT_FILTER_FILE)
        return parse_exit_filter(text) if os.path.lexists(EXIT_FILTER_FILE) else ExitFilter()
    except (OSError, ValueError):
        return None


def format_exit_filter(exit_filter: ExitFilter) -> str:
    return json.dumps({"format": StoredFile.EXIT_FILTER.version, **to_json(exit_filter)})


def parse_exit_filter(text: str) -> ExitFilter:
    """Undo `format_exit_filter`, and check every value. Raises ValueError if the text is damaged or has a later
    format."""
    exit_filter = parse_json(text.encode("ascii"), ExitFilter)
    StoredFile.EXIT_FILTER.check_json(EXIT_FILTER_FILE, json.loads(text))
    return exit_filter
