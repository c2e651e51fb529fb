"""The parts of CI. Each installs what it needs, so that GitHub can give it a machine of its own."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.levels import TESTS, may_have_quick_tests

CHECKOUT: Final = TESTS.parent
_CPUS: Final = len(os.sched_getaffinity(0))
_NEW_EXAMPLES: Final = "--hypothesis-profile exploring"  # see tests/examples.py


@dataclass(frozen=True)
class Part:
    """Shell commands, to be run in the checkout. The tests of `level` in `paths` belong to this part, and to no other.
    A part that only repeats tests under other conditions has neither."""

    commands: Sequence[str]
    level: str = ""
    paths: Sequence[str] = ()


def _select(level: str, *names: str, workers_per_cpu: int = 1) -> Part:
    """Return the part that runs one level of these files or directories in tests/."""
    paths = [f"tests/{name}" for name in names]
    command = f"dist/test.sh {' '.join(paths)} --level {level} -n {workers_per_cpu * _CPUS}"
    if level == "nightly":
        command = f"MUTANTS_SEED=${{MUTANTS_SEED:-$(date +%F)}} {command} {_NEW_EXAMPLES}"
    return Part([command], level, paths)


def _shard(level: str, directory: str, *, count: int, workers_per_cpu: int) -> dict[str, Part]:
    files = sorted(str(path.relative_to(TESTS)) for path in (TESTS / directory).rglob("test_*.py"))
    return {
        f"{directory}-{number + 1}": _select(level, *files[number::count], workers_per_cpu=workers_per_cpu)
        for number in range(count)
    }


def _repeat_as(who: str) -> str:
    """Return the README's test command and the slow unit tests, without what can't depend on privileges."""
    pure = (
        "unit/common/wire unit/common/metadata unit/agent/swim unit/agent/mesh unit/owner/model "
        "golden sim architecture/test_arch"
    )
    options = " ".join(f"--ignore-glob=tests/{name}*" for name in pure.split())  # --ignore misses `testpaths`
    script = f"dist/test.sh && dist/test.sh tests/unit --level full -n {2 * _CPUS}"
    return f".ci/run-as {who} env WESHER_TEST_LINT=no PYTEST_ADDOPTS='{options}' sh -c '{script}'"


_DEMO_SHELL: Final = "echo 'wesher status && wesher why node2 && wesher graph' | dist/demo.sh --shell"
_ROWS: Final = "quick-start/reboot/server quick-start/reboot/all office/firewall-reload/gw1"
_E2E: Final = _shard("full", "e2e", count=3, workers_per_cpu=3)  # live tests mostly wait
_DEPLOY: Final = _shard("nightly", "deploy", count=3, workers_per_cpu=2)
_SANDBOXED: Final = (
    "tests/e2e/test_sandbox.py",
    "tests/e2e/test_scenarios.py::test_three_nodes_become_a_mesh",
    "tests/e2e/test_healing.py::test_a_node_resolves_a_contact_again_and_tries_all_its_addresses",
    "tests/e2e/test_owner.py::test_a_node_joins_after_its_approval_and_not_before",
)
"""The tests in which the agent and the helper make the most use of the C library: files, threads, DNS and keys."""

_SMALL_TIERS: Final = ("unit", "golden", "architecture", "fuzz", "tools")

_DEFAULT: Final = {
    "quick": Part(["dist/test.sh"], "quick", ["tests"]),
    "demo": Part(["dist/demo.sh", f'.ci/run-as user sh -c "{_DEMO_SHELL}"']),
    "lint": Part(["dist/test.sh --lint"]),
    "unit": _select("full", *_SMALL_TIERS, workers_per_cpu=2),
    "smoke": Part([f"dist/test.sh tests/e2e tests/sim -m 'smoke and not (full or nightly)' -n {3 * _CPUS}"]),
    "hostile": _select("full", "hostile", "contract", workers_per_cpu=2),
    "interop": _select("full", "interop", workers_per_cpu=2),  # with three, Go nodes time out
    "guides": Part([f"WESHER_TEST_PATIENCE=6 dist/test.sh --matrix --again {_ROWS}"]),
    "unprivileged": Part([_repeat_as("container-root"), _repeat_as("user")]),  # only the first can install packages
}
"""The README's commands, and what guards the most for its time."""

_REST: Final = {
    **_E2E,
    "libc": Part([f".ci/with-newest-libc dist/test.sh {' '.join(_SANDBOXED)} -m 'not nightly' -n {3 * _CPUS}"]),
    "vm": _select("full", "vm"),
    "sim": _select("full", "sim"),
}

_NIGHTLY: Final = {
    "slow": _select("nightly", *_SMALL_TIERS, "e2e", "hostile", "contract", "interop", "sim"),
    "slow-vm": _select("nightly", "vm"),
    "examples": Part([f"dist/test.sh tests/unit -m hypothesis {_NEW_EXAMPLES} -n {_CPUS}"]),
    "oldest": Part(
        [
            "WESHER_TEST_ENVIRONMENT=lowest "
            "dist/test.sh tests/unit/cli/test_main.py tests/e2e/test_metrics.py -m 'not nightly'"
        ]
    ),
    "release": Part([f".ci/with-release dist/test.sh tests/e2e tests/hostile -m 'not nightly' -n {3 * _CPUS}"]),
    **_DEPLOY,
    "kubernetes": _select("nightly", "kubernetes", workers_per_cpu=0),  # its tests share one cluster
    "matrix": Part(["dist/test.sh --matrix"]),
}

PARTS: Final[Mapping[str, Part]] = _DEFAULT | _REST | _NIGHTLY

DEFAULT: Final = tuple(_DEFAULT)
GROUPS: Final[Mapping[str, Sequence[str]]] = {
    "all": (*_DEFAULT, *_REST),
    "nightly": (*_NIGHTLY,),
    "e2e": (*_E2E,),
    "deploy": (*_DEPLOY,),
}


@functools.cache
def find_parts(file: Path, level: str | None) -> Sequence[str]:
    """Return the names of the parts to which the file's tests of this level belong."""
    if level == "quick" and not may_have_quick_tests(file):
        return []
    return [
        name
        for name, part in PARTS.items()
        if part.level == level and any(file.is_relative_to(CHECKOUT / path) for path in part.paths)
    ]
