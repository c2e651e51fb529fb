"""The first step of the recorder and of the gateway's watcher: take over from the command that has exec'd them.

launcher/sandbox/services.py has prepared their sandbox, and passes it along with their configuration.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from privhelper.sandbox import NoSandbox, Sandbox
from wesher.common.output import messages
from wesher.common.wording.advice import update_setup

CONFIGURATION_FD: Final = 3


class Confinement(NamedTuple):
    """A sandbox that is still to be entered, the program's own `options`, and its file descriptors by name."""

    sandbox: Sandbox
    options: Mapping[str, Any]
    fds: Mapping[str, int]

    def enter(self) -> None:
        """Enter the sandbox, and let in the signals that were held back across the exec. Their handlers must be in
        place by now. Raises UserError."""
        try:
            warnings = (self.sandbox.restrict_files(), self.sandbox.restrict_calls())
        except NoSandbox as error:
            raise messages.UserError(str(error)) from None

        for warning in warnings:
            if warning is not None:
                messages.warn(warning)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())


def read_confinement() -> Confinement:
    with os.fdopen(CONFIGURATION_FD, "rb") as file:
        configuration = json.load(file)
    update_setup(**configuration["setup"])
    for fd in configuration["fds"].values():
        os.set_inheritable(fd, False)
    return Confinement(Sandbox(**configuration["sandbox"]), configuration["options"], configuration["fds"])
