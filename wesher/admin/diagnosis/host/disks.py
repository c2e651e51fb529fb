"""Report a disk that has turned read-only under a running service. The agent would only notice with its next write,
which may be an hour away."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from wesher.common.host.disks import find_read_only_mount
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper_service
from wesher.common.wording.faults import Diagnosis, Fault


def find_read_only_disk(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if a service runs `interface`, and its key directory is on a read-only mount."""
    service = find_helper_service(interface)
    if not service:
        return
    _, _, instance_name = service.partition("@")

    with suppress(UserError):  # the settings may be private
        settings = Instance(instance_name).read_settings()
        directory = find_read_only_mount(settings.get_text("key-dir"))
        if directory:
            yield Fault.DISK_READ_ONLY(directory=directory)
