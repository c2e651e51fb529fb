"""Give a running helper new access rules, guests and aliases. This is the other end of wesher/warden/reload.py.

    file                                  written by   holds
    /run/wesher-priv/SERVICE.rules        root         the new rules, until the helper has answered
    INTERFACE.receipt, by its settings    the helper   its answer

The helper's unit creates the first one afresh before each start (dist/systemd/guard-rules), because the launcher isn't
root there. A helper that was started in another way has neither, and needs a restart for every change.
"""

from __future__ import annotations

import errno
import json
import os
import signal
import stat
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Final

from privhelper.netlink import Change
from wesher.common.config.options import NODE_NAME_OPTION, OPTIONS_BY_NAME, describe_value
from wesher.common.config.settings import Settings
from wesher.common.host.files import open_regular_file
from wesher.common.policy.method import can_change_in_place
from wesher.common.policy.policy import Policy
from wesher.common.service.running_helper import (
    RELOAD_ID,
    RELOADABLE,
    Reloaded,
    RunningHelper,
    find_helper_of_service,
    locate_directory,
    publish_reloaded,
)
from wesher.common.waiting import poll
from wesher.launcher.firewall.access_names import name_set
from wesher.launcher.firewall.access_table import list_transactions
from wesher.launcher.helper.arguments import HelperArguments, read_arguments

RULES_DIRECTORY: Final = "/run/wesher-priv"

RECEIPT_TIMEOUT_S: Final = 20.0
"""The helper answers within milliseconds, unless a request of the agent's has it waiting for wireguard-go."""

_POLL_INTERVAL_S: Final = 0.005


class ReloadFailed(Exception):
    """The helper hasn't confirmed the new rules. The message is a clause that says why."""


def open_for_helper(service: str, interface: str) -> dict[str, int]:
    """Return the two file descriptors by their names in the helper's configuration, or none if it can't have them."""
    try:
        rules = _open_rules(service, os.O_RDONLY)
        if os.fstat(rules).st_size > 0:  # they were compiled for an earlier helper
            os.close(rules)
            return {}
        return {"rules": rules, "receipt": open_regular_file(_locate_receipt(interface), os.O_WRONLY | os.O_CREAT)}
    except OSError:
        return {}


def _open_rules(service: str, flags: int) -> int:
    """Open the file for a helper's new rules. Raises OSError if anybody but root could write it."""
    path = f"{RULES_DIRECTORY}/{service}.rules"
    fd = open_regular_file(path, flags)
    info = os.fstat(fd)
    if info.st_uid != 0 or info.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        os.close(fd)
        raise OSError(errno.EPERM, f"other users than root can write {path}")
    return fd


def _locate_receipt(interface: str) -> str:
    return f"{locate_directory(interface)}/{interface}.receipt"


@dataclass(frozen=True, slots=True)
class Reload:
    """A running `helper`, and the options that it is to have. They differ from its own in the RELOADABLE ones."""

    helper: RunningHelper
    wanted: HelperArguments

    @property
    def is_undone(self) -> bool:
        """Whether the same helper is running, and is known to have the rules that it had when this was planned."""
        running = find_helper_of_service(self.helper.settings["service"])
        if running is None:
            return False
        return all(running.settings.get(name) == self.helper.settings[name] for name in (RELOAD_ID, "digest"))

    def carry_out(self) -> None:
        """Have the helper load the new rules, and publish them as its settings. Raises ReloadFailed.

        After a failure, the helper may have either set of rules, unless `is_undone`.
        """
        settings = self.helper.settings
        interface = settings["interface"]
        old_values = {name: settings.get(name, "") for name in RELOADABLE}
        old = Reloaded(settings[RELOAD_ID], settings["digest"], **old_values)
        new = replace(
            old,
            digest=self.wanted.digest,
            allow=describe_value(self.wanted.pinned.allow),
            guests=describe_value(self.wanted.guests),
            aliases=describe_value(self.wanted.pinned.aliases),
        )

        try:
            with ExitStack() as cleanup:
                request = encode_rules(self.wanted)
                rules = _open_rules(settings["service"], os.O_WRONLY)
                cleanup.callback(os.close, rules)
                receipt = open_regular_file(_locate_receipt(interface), os.O_RDWR)
                cleanup.callback(os.close, receipt)

                # Until the helper has answered, nobody can tell which rules it has. If we are killed, or it is too
                # late, the missing digest rules out another reload, and has the agent's next start restart it.
                publish_reloaded(interface, replace(old, digest=""))
                os.ftruncate(receipt, 0)
                cleanup.callback(os.ftruncate, rules, 0)
                with open(rules, "wb", closefd=False) as file:
                    file.write(request)
                refusal = self._signal_and_wait(receipt)

            publish_reloaded(interface, old if refusal else new)
        except OSError as error:
            raise ReloadFailed(f"the new rules cannot be passed to the helper ({error.strerror})") from None
        if refusal:
            raise ReloadFailed(f"the helper cannot load the new rules ({os.strerror(refusal)})")

    def _signal_and_wait(self, receipt: int) -> int:
        """Return the helper's answer, which is 0 or an errno. Raises ReloadFailed if it gives none."""
        running = find_helper_of_service(self.helper.settings["service"])
        if running is None or running.pid != self.helper.pid:  # that number may be another process's by now
            raise ReloadFailed("the helper has exited")

        try:
            os.kill(running.pid, signal.SIGHUP)
            for _ in poll(RECEIPT_TIMEOUT_S, _POLL_INTERVAL_S):
                if answer := os.pread(receipt, 1, 0):
                    return answer[0]
                os.kill(running.pid, 0)
        except ProcessLookupError:
            raise ReloadFailed("the helper has exited") from None
        raise ReloadFailed(f"the helper has not answered within {RECEIPT_TIMEOUT_S:.0f} s")


def plan_reload(service: str, words: Sequence[str], environment: Mapping[str, str]) -> Reload | None:
    """Return how the helper of a systemd `service` comes to run with these arguments and variables, or None if that
    takes a restart."""
    helper = find_helper_of_service(service)
    if helper is None or helper.pid == 0 or RELOAD_ID not in helper.settings:
        return None
    settings = helper.settings
    if not settings["digest"]:  # an earlier reload was interrupted
        return None

    try:
        os.close(_open_rules(service, os.O_WRONLY))
        # The node keeps its name, even if the host has got another.
        wanted = read_arguments(words, {NODE_NAME_OPTION.env_var: settings["node-name"], **environment})
    except (OSError, ValueError):
        return None
    if wanted.fixed_digest != settings["fixed-digest"]:
        return None

    after = _get_policy(wanted)
    in_force = Settings().with_values({name: settings.get(name, "") for name in ("allow", "guests")})
    before = replace(after, rules=in_force.allow, guests=in_force.guests)
    return Reload(helper, wanted) if can_change_in_place(before, after) else None


def _get_policy(arguments: HelperArguments) -> Policy:
    return Policy(arguments.pinned.allow, arguments.guests, arguments.routes, arguments.pinned.accept_routes)


def encode_rules(wanted: HelperArguments) -> bytes:
    """Return the content of the rules' file. It builds on what the kernel has now. Raises OSError."""
    pinned = wanted.pinned
    policy = _get_policy(wanted)

    preparation: list[list[Change]] = []
    switch: list[Change] = []
    if pinned.allow:  # otherwise there is no table, and the guests only have names
        cluster_port = int(wanted.allowed_cluster_port or OPTIONS_BY_NAME["cluster-port"].default)
        *preparation, switch = list_transactions(pinned, cluster_port, wanted.guests)

    values = {
        "allow": policy.node_rules,
        "sets": {pattern: name_set(pinned, pattern) for pattern in policy.node_patterns},
        "preparation": preparation,
        "switch": switch,
        "aliases": pinned.aliases,
        "greeting": {"allow": pinned.allow, "guests": describe_value(wanted.guests)},
    }
    text = json.dumps(values, default=lambda value: value.hex() if isinstance(value, bytes) else str(value))
    return f"{text}\n".encode("ascii")
