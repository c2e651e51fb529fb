"""Change the access rules and the guests of a running node in place, without a restart (launcher/helper/reload.py).

Such a change has no trial, which could not tell it from none: no access rule applies to the packets that a trial sends.
What protects the administrator is the review of the open connections, which comes first (planning.py).
"""

from __future__ import annotations

from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.service import restart, start_supervisor_if_abandoned
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import CommandError
from wesher.launcher.helper.reload import Reload, ReloadFailed


def change_in_place(unit: str, file: SettingsFile, text: str, reload: Reload) -> None:
    """Save the settings `text`, and have the helper load their rules. Raises OSError if a file can't be written.

    If the helper doesn't, put the previous settings back in force, and raise CommandError.
    """
    start_supervisor_if_abandoned(unit, file)
    ignore_signals()
    file.begin_trial(text)  # first, so that a helper which starts in the meantime has the new rules too
    try:
        reload.carry_out()
    except ReloadFailed as failure:
        file.restore()
        fault = "" if reload.is_undone else restart(unit)
        file.end_trial()
        message = f"{failure}. The previous settings are back"
        if fault:
            message += f", but {fault}"
        raise CommandError(message) from None
    file.note_in_force()
    file.end_trial()
