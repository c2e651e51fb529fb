"""Where machines come from, and the images that Docker builds for them. Both are cached until their sources change."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.deploy.machine import CHECKOUT, MachineFactory
from tests.deploy.releases import SOURCES, get_inputs, read_files
from tests.kubernetes.machine import ContainerdMachine
from tests.lab import Lab, until

REGISTRY: Final = "desk.lan:5000"

_SCRIPT: Final = "tests/kubernetes/debian.sh"

# With the release's inputs in the base image, the Containerfile builds unchanged and offline.
_BUILD: Final = """
docker import --change 'CMD ["/bin/sh"]' {base}/image.tar base
printf 'FROM base\\nCOPY . /inputs\\n' | docker build --file - --tag debian:13-slim {inputs}
for target in helper agent wireguard-go; do
  docker build -f dist/container/Containerfile --target $target -t localhost/wesher-$target .
done
tar -c -C /usr/bin catatonit | docker import --change 'ENTRYPOINT ["/catatonit", "-P"]' - localhost/pause
docker save -o /images.tar localhost/wesher-{{helper,agent,wireguard-go}} localhost/pause
pid=$(cat /run/docker.pid)
kill $pid
tail --pid=$pid -f /dev/null
"""


def start_docker(machine: ContainerdMachine) -> None:
    machine.write("/etc/docker/daemon.json", json.dumps({"insecure-registries": [REGISTRY]}))
    machine.run("mkdir -p ~/.docker/cli-plugins; ln -sf /tools/bin/docker-compose ~/.docker/cli-plugins")
    machine.start("dockerd")
    until(lambda: machine.run("docker version"), 30, "Docker Engine is up", interval=0.5)


class Workshop:
    """`images` is an archive for containerd, at the same path on every machine."""

    def __init__(self, factory: MachineFactory) -> None:
        self._factory = factory
        self._debian = self._bootstrap("machine") / "root"
        sources = read_files(*SOURCES, _SCRIPT, "dist/container/Containerfile") + _BUILD.encode()
        self._built = factory.use_cache("engine+built", sources, self._build)
        self.images = self._built / "upper/images.tar"

    def make_machine(self, lab: Lab, name: str, number: int) -> ContainerdMachine:
        return ContainerdMachine(
            lab, name, number, self._debian, self._factory.directory(f"{name}-{secrets.token_hex(4)}")
        )

    @contextmanager
    def run_docker_machine(self, lab: Lab, name: str, number: int) -> Iterator[ContainerdMachine]:
        """Its Docker Engine has built the images before, so building them again is quick."""
        machine = self.make_machine(lab, name, number)
        subprocess.run(["cp", "--archive", self._built / "docker", machine.disk], check=True)
        with machine:
            start_docker(machine)
            yield machine

    def _bootstrap(self, kind: str) -> Path:
        def fill(directory: Path) -> None:
            subprocess.run([CHECKOUT / _SCRIPT, kind, directory], stdin=subprocess.DEVNULL, check=True)

        return self._factory.use_cache(f"engine+{kind}", read_files(_SCRIPT, "dist/dev/debian.sh"), fill)

    def _build(self, disk: Path) -> None:
        script = _BUILD.format(base=self._bootstrap("image"), inputs=get_inputs(self._factory))
        with Lab(0) as lab, ContainerdMachine(lab, "builder", 9, self._debian, disk) as machine:
            start_docker(machine)
            machine.run(script, timeout_s=600)
