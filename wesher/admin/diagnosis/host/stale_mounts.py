"""Find containers that still see a hosts file which another program has replaced, as `sed -i` does.

A bind mount stays with the file that it was made from, while wesher moves on to the new one. Only a restart of the
container mounts that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from wesher.admin.control.answers import NodeStatus
from wesher.common.host.processes import list_processes
from wesher.common.service.running_helper import list_hosts_files
from wesher.common.wording.faults import Diagnosis, Fault

_CONTAINER_ID: Final = re.compile(rb"\b([0-9a-f]{12})[0-9a-f]{52}\b")
"""Docker, Podman and containerd all put the ID into the name of the container's cgroup, and accept its short form."""


def find_stale_mounts(status: NodeStatus, containers: Sequence[str]) -> Iterator[Diagnosis]:
    """Yield one fault for all the `containers` from `list_stale_containers`. As long as wesher itself has the former
    file, yield nothing, because the fix for that problem covers them."""
    if containers and all(problem.fault is not Fault.HOSTS_REPLACED for problem in status.problems):
        yield Fault.HOSTS_MOUNT_STALE(containers=" ".join(containers))


def list_stale_containers(interface: str) -> list[str]:
    """Return the IDs of the containers that have a former hosts file as their /etc/hosts."""
    # The kernel gives the mount's source relative to its file system, which may not be mounted at its root.
    mounts = [f"{path}//deleted /etc/hosts ".encode() for path in list_hosts_files(interface)]

    stale: set[str] = set()
    for process in list_processes():
        with suppress(OSError):  # the process has exited
            ids = _CONTAINER_ID.findall(Path(process.directory, "cgroup").read_bytes())
            if not ids:
                continue
            table = Path(process.directory, "mountinfo").read_bytes()
            if any(mount in table for mount in mounts):
                stale.add(ids[-1].decode("ascii"))  # the innermost, if containers are nested
    return sorted(stale)
