"""Whether guests can connect to their hub, as found by a handshake from this computer (survey/endpoints.py)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from wesher.common.mesh_file.inventory import Inventory
from wesher.common.wording.text import abbreviate_list


class Result(StrEnum):
    """What the test has found. The values are those of --json (docs/reference/json.md)."""

    ANSWERS = "answers"
    UNCHECKED = "unchecked"
    SILENT = "no answer"  # for which this computer's network may be to blame
    WRONG_ADDRESS = "wrong address"
    NOT_SERVED = "not served"


@dataclass(frozen=True, slots=True)
class EndpointCheck:
    """The outcome of testing one endpoint.

    `text` explains the result, with the fix. No node has chosen any of its words, unlike those of the `remarks`.
    """

    result: Result
    text: str
    remarks: Sequence[str] = ()

    @property
    def is_failure(self) -> bool:
        return self.result in (Result.WRONG_ADDRESS, Result.NOT_SERVED)


def report_missing_hub(inventory: Inventory, node: str) -> EndpointCheck:
    """Return the result for a node that has guests in the file, but isn't in the mesh, as after its revocation."""
    text = (
        f"{node} is not in the mesh, which cuts off {name_guests(inventory, node)}; move the guests to another node "
        f"or, after a rebuild, run: wesher-owner add {node}"
    )
    return EndpointCheck(Result.NOT_SERVED, text)


def name_guests(inventory: Inventory, node: str) -> str:
    """Return a phrase such as "its guest bob-phone" for what is cut off without this hub. The guests that have another
    hub only lose a tunnel."""
    guests = inventory.list_guests_of(node)
    dependent = [name for name, entry in guests.items() if len(entry.tunnels) == 1]
    others = [name for name, entry in guests.items() if len(entry.tunnels) > 1]

    phrases = []
    if dependent or not others:
        noun = "guest" if len(dependent) == 1 else "guests"
        phrases.append(f"its {noun} {abbreviate_list(dependent)}")
    if others:
        phrases.append(f"one of the two tunnels of {abbreviate_list(others)}")
    return ", and ".join(phrases)
