"""New access rules and aliases for a running node, which only root can give it.

Root writes them to a file that we have inherited read-only, empties the *receipt*, and sends SIGHUP. The agent has no
part in this: it can write neither file, and a signal is handled before any request.

The rules come as nftables transactions, which root has compiled with the launcher's code (launcher/helper/reload.py).
The helper reads those from the file itself. We tell it when, because only we know the verified name of each peer.
"""

import errno
import json
import os
from contextlib import suppress
from dataclasses import dataclass

from privhelper.access import compute_checksum
from wesher.warden.log import Log
from wesher.warden.mesh import Mesh, NewRules
from wesher.warden.options import read_access_rule, read_alias


@dataclass(frozen=True, slots=True)
class Reloader:
    """The file descriptors of root's file, and of the receipt. That gets one byte: 0, or the errno of a refusal."""

    rules: int
    receipt: int
    log: Log

    def reload(self, mesh: Mesh) -> bool:
        """Try to put root's rules in force, and write the receipt. Return False if no rules are waiting for that."""
        text = os.pread(self.rules, os.fstat(self.rules).st_size, 0)
        is_complete = text.endswith(b"\n")  # a SIGHUP from somebody else may come while root is writing
        is_answered = os.fstat(self.receipt).st_size > 0
        if not is_complete or is_answered:
            return False

        result = 0
        try:
            mesh.replace_rules(_decode(text, mesh.greeting))
        except OSError as error:
            self.log.error(f"cannot load the new access rules: {error.strerror}")
            result = error.errno or errno.EIO

        with suppress(OSError):  # without a receipt, root restarts us
            os.pwrite(self.receipt, bytes([result]), 0)
        return True


def _decode(text: bytes, greeting: bytes) -> NewRules:
    """Decode root's file, which only has the changed fields of the `greeting`. Raises OSError if it is malformed."""
    try:
        values = json.loads(text)
        return NewRules(
            allow=tuple(read_access_rule(*rule) for rule in values["allow"]),
            sets=dict(values["sets"]),
            checksum=compute_checksum(text),
            greeting=json.dumps(json.loads(greeting) | values["greeting"]).encode("ascii"),
            aliases=tuple(read_alias(*alias) for alias in values["aliases"]),
        )
    except (KeyError, TypeError, ValueError):
        raise OSError(errno.EBADMSG, "their file is malformed") from None
