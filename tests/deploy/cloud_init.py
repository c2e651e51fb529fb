"""Machines that Debian's cloud-init sets up at each boot."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.releases import RUN, Layers
from tests.lab import Lab

IMAGE: Final = """
apt-get install --yes --no-install-recommends /srv/*.deb
systemctl enable systemd-networkd
cat >/etc/cloud/cloud.cfg.d/90-lab.cfg <<END
datasource_list: [NoCloud]
locale: false
ssh_genkeytypes: [ed25519]
system_info: {network: {renderers: [networkd]}}
END
rm /usr/lib/sysctl.d/*.conf # a container may only change `net`
"""

CURL: Final = f"#!/bin/sh\nexec cat {RUN.locate()}\n"
"""Stands in for the web server with the release file."""


@dataclass
class Cloud:
    """Boots machines on one Ethernet. cloud-init gives them their names and addresses, and runs their user data."""

    factory: MachineFactory
    image: Layers
    releases: Path
    lan: Lab
    cleanup: ExitStack

    def boot(self, name: str, number: int, user_data: str = "#cloud-config\n{}\n", disk: Layers = ()) -> Machine:
        """Return once cloud-init has finished. With the `disk` of an earlier boot, it is the same instance again."""
        boot = f"{number}{'again' if disk else ''}"
        seed = self.factory.directory(f"seed-{boot}")
        network = {"version": 2, "ethernets": {"host0": {"addresses": [f"192.168.77.{number}/24"]}}}
        (seed / "meta-data").write_text(json.dumps({"instance-id": f"i-{number}", "local-hostname": name}))
        (seed / "network-config").write_text(json.dumps(network))
        (seed / "user-data").write_text(user_data)
        (seed / "curl").write_text(CURL)
        (seed / "curl").chmod(0o755)

        def plug_in(pid: int) -> None:
            self.lan.lan.ip(
                f"link add name m{boot} type veth peer name host0 netns {pid}", f"link set m{boot} master lan up"
            )

        options = [f"--bind-ro={seed}:/var/lib/cloud/seed/nocloud", f"--bind-ro={seed}/curl:/usr/local/bin/curl"]
        machine = Machine(
            self.factory.directory(f"instance-{boot}"), disk or self.image, self.releases, options, plug_in
        )
        self.cleanup.callback(machine.kill)
        machine.run("cloud-init", "status", "--wait")
        return machine


def make_image(factory: MachineFactory, directory: Path) -> None:
    """Install Debian's cloud-init on a new machine, and keep what that has written."""
    packages = factory.directory("cloud-init-packages")
    (packages / "partial").mkdir()
    settings = (
        f"Dir::State::status={factory.root}/var/lib/dpkg/status",
        f"Dir::Cache={packages}",
        "Dir::Cache::archives=.",
    )
    download = "install", "--yes", "--download-only", "--no-install-recommends", "cloud-init", "hostname"
    subprocess.run(["apt-get", "-qq", *(f"-o={setting}" for setting in settings), *download], check=True)
    with factory.machine(packages) as machine:
        machine.run_ok("sh", "-ec", IMAGE, environment={"DEBIAN_FRONTEND": "noninteractive"})
        subprocess.run(["cp", "--archive", machine.layer()[0], directory / "layer"], check=True)


@contextmanager
def open_cloud(factory: MachineFactory, releases: Path) -> Iterator[Cloud]:
    image = factory.get_cached_directory("cloud-init", IMAGE.encode(), partial(make_image, factory))
    with Lab(1) as lan, ExitStack() as cleanup:
        yield Cloud(factory, (image / "layer", factory.root), releases, lan, cleanup)
