"""Containers on a node resolve the mesh's names as the guide says, with Debian's Docker and Podman."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.deploy.lan import ADDRESS, await_mesh, plug_in
from tests.deploy.machine import MachineFactory
from tests.deploy.packages import boot_with_packages
from tests.deploy.releases import RUN, Layers
from tests.lab import Lab, pages, until
from tests.lab.mesh import CLUSTER_KEY_TEXT, overlay_addresses, start

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

PACKAGES = {"docker": ("docker.io",), "podman": ("podman", "runc", "netavark", "iptables")}
NESTING = (
    "--capability=all",
    "--system-call-filter=@keyring bpf",
    "--tmpfs=/var/lib/docker",
    "--tmpfs=/var/lib/containers",
)
NESTED_PODMAN = '[containers]\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\npids_limit = 0\n'
"""A machine may not be able to raise its limits, or to limit processes."""

# There is no registry, so the image is made of the machine's own programs.
IMPORT = """
programs="/usr/bin/getent /usr/bin/ping /usr/bin/sleep"
libraries=$(ldd $programs | grep -o '/lib[^ ]*' | sort -u)
tar -ch $programs $libraries | $0 import --change 'CMD ["/usr/bin/sleep", "1d"]' - app
"""


@pytest.mark.cures("HOSTS_MOUNT_STALE")
@pytest.mark.parametrize("engine", PACKAGES)
def test_a_running_container_follows_the_names(
    engine: str, factory: MachineFactory, releases: Path, layers: Callable[..., Layers]
) -> None:
    """It also keeps them through a restart of wesher. Without the option, a container knows no node that joins.
    Once the host's file has been replaced, `status --check` names the container that needs a restart."""
    command = pages.CONTAINERS.find("sudo docker run").replace("sudo docker", engine)
    with Lab(2) as lan, boot_with_packages(factory, releases, layers(RUN), PACKAGES[engine], NESTING) as machine:
        _, member = lan.nodes
        plug_in(machine, lan, "port100")
        machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
        machine.run_ok("systemctl", "enable", "--now", "wesher")
        machine.write("/etc/containers/containers.conf", NESTED_PODMAN)
        machine.run_ok("sh", "-ec", IMPORT, engine)
        following = machine.run_ok("sh", "-ec", command.replace("IMAGE", "app")).strip()
        plain = machine.run_ok(engine, "run", "--detach", "app").strip()

        def look_up(container: str) -> set[str]:
            found = machine.run(engine, "exec", container, "/usr/bin/getent", "--service=files", "hosts", member.name)
            assert found.status in (0, 2), found
            return set(found.out.split()[:1])

        assert look_up(following) == set()
        start(member, "--join", ADDRESS)
        await_mesh(machine, member, "the member has joined")
        assert (look_up(following), look_up(plain)) == ({*overlay_addresses(member)}, set())
        machine.run_ok(engine, "exec", following, "/usr/bin/ping", "-c1", "-W5", member.name)

        machine.run_ok("systemctl", "stop", "wesher-privhelper", "wesher")
        assert look_up(following) == overlay_addresses(member)
        machine.run_ok("wesher", "release-name", member.name)
        assert look_up(following) == set()
        machine.run_ok("systemctl", "start", "wesher")
        until(lambda: look_up(following), 30, "the name is back")

        machine.run_ok("sed", "-i", "1i # edited", "/etc/hosts")
        machine.run_ok("systemctl", "restart", "wesher-privhelper")  # as it would by itself within 30 s
        until(lambda: following[:12] in machine.run("wesher", "status", "--check").out, 30, "the container is named")
        (line,) = machine.run("wesher", "status", "--check").out.splitlines()
        assert plain[:12] not in line
        machine.run_ok(engine, "restart", "--time=0", line.split()[-1])
        machine.run_ok("wesher", "status", "--check")
        assert look_up(following)

        member.wesher("leave")
        until(lambda: not look_up(following), 30, "the name has left with its node")
