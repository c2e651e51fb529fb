"""Hand the settings to a service that is starting.

systemd would read a settings file with mistakes as best it can, so the units don't let it see that file. Each runs
`load_settings` first, and then reads the copy in /run, which has either the file's text or the last good one.

A start waits for several such steps, so keep this module's imports light.
"""

from __future__ import annotations

from wesher.admin.settings.file import hold_lock
from wesher.common.host.files import write_file
from wesher.common.output.messages import UserError, warn
from wesher.common.service.instance import Instance


def load_settings(instance: Instance) -> None:
    """Write the copy that the instance's units read, with a warning if it has to be the last good one. Raises UserError
    if there are no good settings, or if the copy can't be written."""
    path = instance.loaded_file
    try:
        with hold_lock(f"{path}.lock", on_wait=lambda: None):  # several units start at once
            text = instance.read_text(warn)
            write_file(path, text.encode("utf-8", "surrogateescape"), durable=False)
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; free up space in /run") from None
