"""Which settings a running node has, as opposed to those in its file.

Root may edit the file at any time, and any unit's start renews the copy that systemd reads. So the agent's start, which
brings the helper in line too, records the text that it has used, and so does a change in place. The record says nothing
about a node that has stopped since.

Every start of the service imports this module, so keep its imports light.
"""

from __future__ import annotations

from wesher.common.config.changes import BY_VARIABLE, Change, list_differences
from wesher.common.host.files import write_file
from wesher.common.service.instance import OPTIONS_BY_VARIABLE, Instance, read_variables


def record_in_force(instance: Instance, text: str) -> None:
    """Record that the node runs with the settings file `text`. Raises OSError."""
    write_file(instance.in_force_file, text.encode("utf-8", "surrogateescape"), durable=False)


def read_in_force(instance: Instance) -> str | None:
    """Return the text that the node was last given, or None if it hasn't started from its file since the boot. Only
    root can tell."""
    try:
        with open(instance.in_force_file, encoding="utf-8", errors="surrogateescape", newline="") as file:
            return file.read()
    except (FileNotFoundError, PermissionError):
        return None


def list_edits(instance: Instance, text: str) -> list[Change]:
    """Return how the settings file `text` differs from what is in force. Comments and spelling make no difference.
    A value may be the cluster key."""
    text_in_force = read_in_force(instance)
    if text_in_force is None or text_in_force == text:
        return []

    old = read_variables(text_in_force)
    new = dict.fromkeys(old, "") | read_variables(text)
    edits = list_differences(old, new)
    for variable, option in OPTIONS_BY_VARIABLE.items():
        if variable not in BY_VARIABLE and old.get(variable, "") != new.get(variable, ""):
            edits.append(Change(option, old.get(variable, ""), new[variable]))
    return edits


def name_edits(edits: list[Change]) -> str:
    return ", ".join(edit.option.name for edit in edits)
