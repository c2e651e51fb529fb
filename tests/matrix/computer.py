"""A machine that keeps its disk and its cable from one boot to the next."""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.packages import install_packages
from tests.deploy.small_disk import SmallDisk
from tests.lab import Lab
from tests.lab.resolver import RESOLVER_ADDRESS
from tests.matrix.image import Image
from tests.matrix.traffic import Traffic

NETWORK_FILE: Final = "etc/systemd/network/eth0.network"
NETWORK: Final = """
[Match]
Name=eth0
[Network]
Address={address}
[Route]
Destination=0.0.0.0/0
{next_hop}
"""


@dataclass(frozen=True)
class Uplink:
    """Where a cable leads, and the address there with its prefix length. Without a router, every address is on-link."""

    bridge: str
    address: str
    router: str | None = None

    def describe(self) -> str:
        """Return the configuration for systemd-networkd."""
        return NETWORK.format(address=self.address, next_hop=f"Gateway={self.router}" if self.router else "Scope=link")


@dataclass(frozen=True)
class Bench:
    """What all computers of one world share."""

    factory: MachineFactory
    image: Image
    lab: Lab
    traffic: Traffic


class Computer:
    """A computer with wesher installed. It is off at first.

    Each boot gets a new network namespace, so no route, firewall rule or sysctl survives it.
    """

    def __init__(self, bench: Bench, name: str, number: int, uplink: Uplink) -> None:
        self.name = name
        self.port = f"port{number}"
        self.uplink = uplink
        self.host_name = name
        self.firewall_reload = "nft -f /etc/nftables.conf"
        self.linked_at = 0.0
        """When its link last came up, by the monotonic clock."""

        self._bench = bench
        self._number = number
        self._boots = 0
        self._machine: Machine | None = None
        self._disk: SmallDisk | None = None
        self._layers = self._fresh_layers = (self._write_identity(), *bench.image.layers)

    def _write_identity(self) -> Path:
        layer = self._bench.factory.directory(self.name)
        files = {
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n",
            "etc/machine-id": f"{self._number:032}\n",
            "etc/resolv.conf": f"nameserver {RESOLVER_ADDRESS}\n",
            NETWORK_FILE: self.uplink.describe(),
        }
        for path, text in files.items():
            (layer / path).parent.mkdir(parents=True, exist_ok=True)
            (layer / path).write_text(text)
        return layer

    @property
    def is_on(self) -> bool:
        """Whether it has booted, and has not been switched off since."""
        return self._machine is not None

    @property
    def machine(self) -> Machine:
        """The running machine."""
        assert self._machine is not None, f"{self.name} is off"
        return self._machine

    def boot(self, link_delay_s: float = 0) -> None:
        """Switch it on, and wait until it has booted. Its cable has no carrier for the first `link_delay_s`."""
        self._boots += 1
        directory = self._bench.factory.directory(f"{self.name}-{self._boots}")
        options = [f"--hostname={self.host_name}"]
        plug_in = partial(self._plug_in, link_delay_s)
        self._machine = Machine(directory, self._layers, self._bench.image.srv, options, plug_in, disk=self._disk)
        self._layers = (self._machine.written_files, *self._layers)

    def _plug_in(self, link_delay_s: float, pid: int) -> None:
        lan = self._bench.lab.lan
        self._bench.traffic.attach(self.name, pid)
        lan.ip(
            f"link add name {self.port} type veth peer name eth0 address 02:00:00:00:00:{self._number:02x} netns {pid}",
            f"link set dev {self.port} master {self.uplink.bridge}",
        )
        time.sleep(link_delay_s)
        lan.ip(f"link set dev {self.port} up")
        self.linked_at = time.monotonic()

    def shut_down(self) -> None:
        """Switch it off in an orderly way."""
        self.machine.shut_down()
        self.cut_power()

    def cut_power(self) -> None:
        """Kill it. The cable goes first, because the kernel would otherwise reset the machine's connections."""
        self._bench.lab.lan.ip(f"link delete dev {self.port}")
        self._bench.traffic.detach(self.name)
        self.machine.kill()
        self._machine = None

    def read_hosts_file(self) -> str:
        """Return its /etc/hosts, even if it is off."""
        layers = (self._disk.files,) if self._disk else self._layers
        return next(path for layer in layers if (path := layer / "etc/hosts").exists()).read_text()

    def wipe(self) -> None:
        """Give it the disk that it had before its first boot. It must be off."""
        self._layers = self._fresh_layers
        self._disk = None

    def move_to_small_disk(self) -> SmallDisk:
        """Reboot with /etc, /var and /tmp on a disk that a test can fill."""
        self._disk = self._bench.factory.copy_to_small_disk(self.machine)
        self.shut_down()
        self.boot()
        return self._disk

    def install(self, *packages: str) -> None:
        install_packages(self._bench.factory, self.machine, packages)

    def rename_host(self, host_name: str) -> None:
        """Replace its host name, now and for later boots."""
        self.host_name = host_name
        self.run(f"echo {host_name} >/etc/hostname; hostname {host_name}")

    def reconfigure(self, uplink: Uplink) -> None:
        """Replace its address, now and for later boots."""
        self.uplink = uplink
        self.machine.write(f"/{NETWORK_FILE}", uplink.describe())
        self.machine.run_ok("networkctl", "reload")

    def run(self, commands: str, piped: str = "") -> str:
        """Run shell commands as root, and return their output. Raise AssertionError if one fails."""
        return self._run(commands, ("sh", "-ec", commands), piped)

    def run_on_terminal(self, commands: str, typed: str) -> str:
        """Like `run`, for commands that only ask their questions on a terminal. Return all that appeared there."""
        return self._run(commands, ("script", "--quiet", "--return", "--command", commands, "/dev/null"), typed)

    def _run(self, commands: str, words: tuple[str, ...], stdin: str) -> str:
        result = self.machine.run(*words, stdin=stdin)
        print(f"{self.name}$ {commands.strip()}\n{result.out}{result.err}")
        assert result.status == 0, f"on {self.name}, {commands.strip()!r} exited with {result.status}"
        return result.out
