"""What `wesher leave` has to undo so that the next boot neither rejoins the mesh nor blocks its addresses."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass, replace

from wesher.admin.control.daemon import Daemon
from wesher.admin.joining.service import InstalledService
from wesher.common.config.settings import Settings
from wesher.common.host.programs import run_program
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper
from wesher.common.service.systemd import systemctl
from wesher.launcher.routing.blocking import erase_record
from wesher.launcher.units import stop_blocking_at_boot


@dataclass(frozen=True, slots=True)
class NextBoot:
    """What the next boot would do for the mesh on `interface`. `service` is the installed service that runs its
    daemon, if there is one."""

    interface: str
    key_dir: str
    service: InstalledService | None

    @classmethod
    def read(cls, daemon: Daemon) -> NextBoot:
        """Find the daemon's service and --key-dir. Call this before leaving, while the helper is still running."""
        service = _find_service(daemon)
        helper = find_helper(daemon.interface)
        if helper is not None and "key-dir" in helper.settings:
            key_dir = helper.settings["key-dir"]
        elif service is not None:
            key_dir = service.unit.options.get_text("key-dir")
        else:
            key_dir = Settings(os.environ).get_text("key-dir")
        return cls(daemon.interface, key_dir, service)

    def disable_service(self) -> bool:
        """As root, disable and stop the service and its companions, and return whether it had been enabled. Raises
        UserError."""
        if self.service is None or self.service.unit.helper is None or os.geteuid() != 0:
            return False
        from wesher.launcher.names.domain_handover import forget_domains  # noqa: PLC0415 - pyroute2 is slow to import

        helper_unit = self.service.unit.helper["Id"].removesuffix(".service")
        systemctl("disable", "--quiet", self.service.name)
        systemctl("stop", self.service.name, helper_unit, f"{helper_unit}.socket")
        stop_blocking_at_boot(helper_unit)
        forget_domains(Instance.of_unit(self.service.name))
        # The agent's unit starts wireguard-go again if the node rejoins and the kernel has no WireGuard.
        run_program("systemctl", "disable", "--now", Instance.of_unit(self.service.name).get_unit("wireguard-go"))
        return _was_enabled_when_read(self.service)

    def describe(self) -> list[str]:
        """Return lines that tell the user what to expect of the next boot. Call `disable_service` first: if this
        process is root, the lines assume that the service has been disabled."""
        if self.service is None:
            return []
        name = self.service.name
        settings = self.service.unit.settings

        lines = []
        if _was_enabled_when_read(self.service):
            if os.geteuid() == 0:
                lines.append(f"{name}.service is disabled; to rejoin, run: sudo systemctl enable --now {name}")
            else:
                lines.append(f"{name}.service rejoins at the next boot, unless you run: sudo systemctl disable {name}")

        dependents = sorted({*settings["WantedBy"], *settings["RequiredBy"]} - {"multi-user.target"})
        if dependents:
            lines.append(f"these units still start it, until you remove their dependency: {', '.join(dependents)}")
        return lines

    def forget_addresses(self) -> None:
        """Delete the record of blocked addresses, unless a helper is still using it. Raises CommandError if that
        fails for root."""
        if find_helper(self.interface) is not None:
            return
        try:
            erase_record(self.key_dir, self.interface)
        except OSError as error:
            if os.geteuid() == 0:
                raise CommandError(
                    f"cannot delete {error.filename}: {error.strerror}; the next start blocks its addresses again"
                ) from None


def _was_enabled_when_read(service: InstalledService) -> bool:
    return bool(service.unit.settings["UnitFileState"] == "enabled")


def _find_service(daemon: Daemon) -> InstalledService | None:
    """Return the installed service that uses this daemon's control socket, or None."""
    instance_daemon = replace(daemon, runtime_dir=f"{daemon.runtime_dir}-{daemon.interface}")
    for name in (Instance().get_unit(), Instance(daemon.interface).get_unit()):
        with suppress(CommandError):
            service = InstalledService.read(name)
            if service.unit.helper and service.daemon in (daemon, instance_daemon):
                return service
    return None
