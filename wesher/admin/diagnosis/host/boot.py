"""Find out whether wesher-block.service failed during this boot.

The unit's state doesn't tell, because it runs again whenever the agent starts. So it leaves a file in /run, which names
the mount that it couldn't wait for, or else is empty.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

from wesher.common.host.files import read_text
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper_service
from wesher.common.wording.faults import Diagnosis, Fault


def find_blocking_failure(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if wesher-block.service, or its instance for `interface`, has failed since the boot. That unit
    blocks the overlay addresses until wesher has started."""
    service = find_helper_service(interface)
    if not service:  # systemd doesn't run this interface's helper
        return
    _, _, instance_name = service.partition("@")
    unit = Instance(instance_name).get_unit("block")
    path = f"/run/{unit}.failed"
    if not os.path.exists(path):
        return

    # If the unit failed because a directory wasn't mounted in time, the file names that directory.
    late_mount = ""
    with suppress(PermissionError):
        late_mount = read_text(path).strip()
    if late_mount:
        yield Fault.MOUNTED_TOO_LATE(directory=late_mount, path=path)
    else:
        yield Fault.NOT_BLOCKED_AT_BOOT(unit=unit, path=path)
