"""Machines for the installation tests. If this host cannot make machines, the tests are skipped."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.deploy.cloud_init import Cloud, open_cloud
from tests.deploy.machine import SUITES, TOOLS, Machine, MachineFactory
from tests.deploy.releases import DEB, EARLIER, NOW, RUN, TOO_OLD, Layers, Way, make_releases, make_upgrade_releases
from tests.lab.ci import skip_but_in_ci


@pytest.fixture(scope="session")
def makes_machines() -> None:
    """Skip the test if this host cannot make machines."""
    if os.geteuid() != 0:
        skip_but_in_ci("machines need root")
    absent = {package for program, package in TOOLS.items() if shutil.which(program) is None}
    if absent:
        skip_but_in_ci(f"not installed: {', '.join(sorted(absent))}")


@pytest.fixture(scope="session")
def factory(request: pytest.FixtureRequest, makes_machines: None) -> Iterator[MachineFactory]:
    """Return the machine factory for the test's release of Debian."""
    with MachineFactory(getattr(request, "param", SUITES[0])) as made:
        yield made


@pytest.fixture(scope="session")
def releases(factory: MachineFactory) -> Path:
    """Return the directory with the versions to install. Each machine has it as /srv."""
    return make_releases(factory)


@pytest.fixture(scope="session")
def upgrade_releases(factory: MachineFactory) -> Path:
    """Like `releases`, with EARLIER to upgrade from."""
    return make_upgrade_releases(factory, EARLIER)


@pytest.fixture(scope="session")
def all_releases(factory: MachineFactory) -> Path:
    """Like `upgrade_releases`, with TOO_OLD too."""
    return make_upgrade_releases(factory, TOO_OLD, EARLIER)


@pytest.fixture
def fresh(factory: MachineFactory, releases: Path) -> Iterator[Machine]:
    """Return a machine without wesher."""
    with factory.machine(releases) as machine:
        yield machine


@pytest.fixture
def cloud(factory: MachineFactory, releases: Path) -> Iterator[Cloud]:
    with open_cloud(factory, releases) as opened:
        yield opened


@pytest.fixture(params=[RUN, DEB], ids=lambda way: way.suffix)
def way(request: pytest.FixtureRequest) -> Way:
    """Return the .run file and the .deb in turn."""
    way: Way = request.param
    return way


@pytest.fixture(scope="session")
def layers(factory: MachineFactory, releases: Path) -> Callable[[Way], Layers]:
    """Return a function that returns the layers of a machine on which this version was just installed. It installs only
    once for each way."""
    made: dict[Way, Layers] = {}

    def layers(way: Way) -> Layers:
        if way not in made:
            with factory.machine(releases) as machine:
                done = way.install(machine, NOW)
                assert done.status == 0, done
                made[way] = machine.layer()
        return made[way]

    return layers


@pytest.fixture
def machine(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Machine]:
    """Return a machine on which the .run file has installed this version, for tests to which the way doesn't matter."""
    with factory.machine(releases, layers(RUN)) as machine:
        yield machine


@pytest.fixture
def installed(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers], way: Way) -> Iterator[Machine]:
    """Return a machine on which this version is installed. No service has been started."""
    with factory.machine(releases, layers(way)) as machine:
        yield machine
