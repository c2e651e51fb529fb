"""One module for each target. Its `check(data)` raises AssertionError if the code under test breaks a promise."""

from typing import Final

TARGETS: Final = {
    name: f"{__name__}.{name}"
    for name in (
        *("packet", "stream", "codec", "extensions", "lzw", "gob", "node_meta", "state_file", "node", "door"),
        *("helper_protocol", "helper_session", "hosts", "uapi", "relay", "traversal", "carrier", "dns_query"),
        *("dns_response", "mesh_file", "settings_file", "invitation", "json_messages", "guests_file", "small_texts"),
        "stored_records",
        "connections",
    )
}
"""The modules by name. They are not imported yet, because atheris instruments a module during its import."""
