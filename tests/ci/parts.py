"""The parts of CI. Each installs what it needs, so that GitHub can give it a machine of its own."""

from __future__ import annotations

import functools
import os
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.levels import TESTS, may_have_tests

CHECKOUT: Final = TESTS.parent
_CPUS: Final = len(os.sched_getaffinity(0))
_NEW_EXAMPLES: Final = "--hypothesis-profile exploring"  # see tests/examples.py


@dataclass(frozen=True)
class Part:
    """Shell commands, to be run in the checkout. The tests of `level` in `paths` belong to this part, and to no other.
    A part that only repeats tests, early or under other conditions, has neither. It names the files and directories
    that it `repeats`, or else counts as using the whole checkout."""

    commands: Sequence[str]
    level: str = ""
    paths: Sequence[str] = ()
    repeats: Sequence[str] = ()

    def list_modules(self, checkout: Path) -> list[Path] | None:
        """Return the Python files in tests/ that the commands start from, or None if they may use any file."""
        if not self.paths and not self.repeats:
            return None
        modules: list[Path] = []
        for name in (*self.paths, *self.repeats):
            path = checkout / name.partition("::")[0]
            modules += path.rglob("*.py") if path.is_dir() else [path]
        if self.level:
            return [file for file in modules if may_have_tests(file, self.level)]
        return modules


def _select(level: str, *names: str, workers_per_cpu: int = 1) -> Part:
    """Return the part that runs one level of these files or directories in tests/."""
    paths = [f"tests/{name}" for name in names]
    command = f"dist/test.sh {' '.join(paths)} --level {level} -n {workers_per_cpu * _CPUS}"
    if level == "nightly":
        command = f"MUTANTS_SEED=${{MUTANTS_SEED:-$(date +%F)}} {command} {_NEW_EXAMPLES}"
    return Part([command], level, paths)


def _repeat(options: str, *names: str, wrapper: str = "") -> Part:
    """Return the part that runs these tests, files or directories in tests/ with pytest's `options`."""
    paths = [f"tests/{name}" for name in names]
    return Part([f"{wrapper} dist/test.sh {shlex.join(paths)} {options}".lstrip()], repeats=paths)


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
    "e2e/test_sandbox.py",
    "e2e/test_scenarios.py::test_three_nodes_become_a_mesh",
    "e2e/test_healing.py::test_a_node_resolves_a_contact_again_and_tries_all_its_addresses",
    "e2e/test_owner.py::test_a_node_joins_after_its_approval_and_not_before",
)
"""The tests in which the agent and the helper make the most use of the C library: files, threads, DNS and keys."""

_JOURNEYS: Final = (
    "test_gateway_upgrade.py::test_each_way_of_upgrading_a_gateway_names_what_closes_and_needs_consent",
    "test_team.py::test_guests_have_names_and_an_exit_if_the_file_says_so",
    "test_team.py::test_a_guest_is_revoked_while_its_hub_is_off",
    "test_team_guide.py::test_a_colleague_reaches_only_the_web_server_until_he_leaves[bookworm]",
    "test_earlier_mesh.py::test_a_failed_upgrade_goes_back_to_the_earlier_release_with_every_path",
    "test_readme.py::test_the_quick_start_of_the_readme_makes_a_mesh[bookworm]",
    "test_boot.py::test_the_mesh_is_blocked_while_the_network_is_up_and_works_for_units_ordered_after_it"
    "[bookworm-power-cut]",
    "test_set.py::test_a_login_through_the_mesh_survives_a_wrong_setting_and_shows_the_error[bind-addr=127.0.0.1-]",
    "test_install.py::test_a_removal_keeps_only_state_and_settings_and_a_purge_keeps_nothing[bookworm-deb]",
)
"""The tests in tests/deploy that follow an operator from the installation to the removal, slowest first. Their time
limits must allow for building the releases, which can take a slow machine a quarter of an hour."""

_SMALL_TIERS: Final = ("unit", "golden", "architecture", "fuzz", "tools")

_DEFAULT: Final = {
    "quick": Part(["dist/test.sh"], "quick", ["tests"]),
    "demo": Part(["dist/demo.sh"], repeats=["tests/lab/demo.py"]),
    "lint": Part(["dist/test.sh --lint"]),
    "unit": _select("full", *_SMALL_TIERS, workers_per_cpu=2),
    "smoke": _repeat(f"-m 'smoke and not (full or nightly)' -n {3 * _CPUS}", "e2e", "sim"),
    "hostile": _select("full", "hostile", "contract", workers_per_cpu=2),
    "interop": _select("full", "interop", workers_per_cpu=2),  # with three, Go nodes time out
    "journeys": _repeat(f"-n {2 * _CPUS}", *(f"deploy/{test}" for test in _JOURNEYS)),
}
"""The README's commands, and what guards the most for its time."""

_REST: Final = {
    **_E2E,
    "guides": Part([f"WESHER_TEST_PATIENCE=6 dist/test.sh --matrix --again {_ROWS}"], repeats=["tests/matrix"]),
    "unprivileged": Part(
        [_repeat_as("container-root"), _repeat_as("user"), f'.ci/run-as user sh -c "{_DEMO_SHELL}"']
    ),  # only the first can install packages
    "libc": _repeat(f"-m 'not nightly' -n {3 * _CPUS}", *_SANDBOXED, wrapper=".ci/with-newest-libc"),
    "vm": _select("full", "vm"),
    "sim": _select("full", "sim"),
}

_NIGHTLY: Final = {
    "slow": _select("nightly", *_SMALL_TIERS, "e2e", "hostile", "contract", "interop", "sim"),
    "slow-vm": _select("nightly", "vm"),
    "examples": _repeat(f"-m hypothesis {_NEW_EXAMPLES} -n {_CPUS}", "unit"),
    "oldest": _repeat(
        "-m 'not nightly'", "unit/cli/test_main.py", "e2e/test_metrics.py", wrapper="WESHER_TEST_ENVIRONMENT=lowest"
    ),
    "release": _repeat(f"-m 'not nightly' -n {3 * _CPUS}", "e2e", "hostile", wrapper=".ci/with-release"),
    **_DEPLOY,
    "kubernetes": _select("nightly", "kubernetes", workers_per_cpu=0),  # its tests share one cluster
    "matrix": Part(["dist/test.sh --matrix"], repeats=["tests/matrix"]),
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
    if level and not may_have_tests(file, level):
        return []
    return [
        name
        for name, part in PARTS.items()
        if part.level == level and any(file.is_relative_to(CHECKOUT / path) for path in part.paths)
    ]
