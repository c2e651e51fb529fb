"""`pip install .` works on the oldest and the newest Python, as conda-forge builds them for an old C library."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.lab import Lab
from tests.lab.mesh import CLUSTER_KEY_TEXT, INTERFACE, USERS, await_mesh

pytestmark = [
    pytest.mark.root,
    pytest.mark.nightly,
    pytest.mark.timeout(1200),
    pytest.mark.needs(shutil.which("micromamba") is not None, "micromamba"),
]

CHECKOUT = Path(__file__).parents[2]


@pytest.fixture(params=["python=3.11", "python"], ids=["oldest", "newest"])
def wesher(request: pytest.FixtureRequest) -> Iterator[str]:
    """Install the checkout where nodes and their users can read it, and return the command. pip compiles
    python-prctl."""
    with TemporaryDirectory(dir="/var/cache/wesher") as directory:
        Path(directory).chmod(0o755)
        prefix = f"{directory}/python"
        create = ["micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge", "--always-copy"]
        subprocess.run([*create, "--prefix", prefix, request.param, "pip"], check=True, umask=0o022)
        subprocess.run([f"{prefix}/bin/python", "-Im", "pip", "install", "-q", CHECKOUT], check=True, umask=0o022)
        yield f"{prefix}/bin/wesher"


def test_two_nodes_mesh_in_the_strict_sandbox(wesher: str, make_lab: Callable[[int], Lab]) -> None:
    """The key is in the environment, so that it goes through a memfd."""
    first, second = nodes = make_lab(2).nodes
    settings = {"WESHER_CLUSTER_KEY": CLUSTER_KEY_TEXT, "WESHER_USER": USERS, "WESHER_SANDBOX": "strict"}
    first.start_program(wesher, env=settings)
    daemon = second.start_program(wesher, "--join", first.address, env=settings)
    await_mesh(nodes)
    assert "No step is broken" in second.run(wesher, "why", first.name).stdout

    second.run(wesher, "leave")
    assert daemon.wait(10) == 0
    assert INTERFACE not in second.links()
