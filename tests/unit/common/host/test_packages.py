"""Whatever runs dpkg or rpm waits while an automatic update holds their lock."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest

from wesher.admin.installer import layout, release_file
from wesher.admin.installer.uninstall import uninstall
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.output.messages import UserError
from wesher.owner.process import Outcome
from wesher.owner.remote.ssh import Host
from wesher.owner.rollout.releases import Release

LOCKED = {
    "deb": "dpkg: error: dpkg frontend lock was locked by another process with pid 7",
    "rpm": "error: can't create transaction lock on /var/lib/rpm/.rpm.lock (Resource temporarily unavailable)",
}

MANAGER = """#!/bin/sh
cd "${0%/*}"
echo >>attempts
[ "$(wc -l <attempts)" -le "$(cat failures)" ] || exit 0
if [ "${LC_ALL:-$LANG}" = de_DE.UTF-8 ]; then echo gesperrt; else cat error; fi >&2
exit 2
"""


@dataclass
class LocalHost:
    """A host whose package manager is a script in `directory`, and on which `sleep` takes no time."""

    directory: Path
    package: str

    def fail(self, error: str, *, times: int) -> None:
        (self.directory / "error").write_text(error)
        (self.directory / "failures").write_text(str(times))

    def count_attempts(self) -> int:
        return len((self.directory / "attempts").read_text().splitlines())

    def run_ok(self, words: Sequence[str], data: bytes = b"", _timeout_s: float = 0) -> Outcome:
        """Run a command as ssh would for an owner whose language is German."""
        if "uname" in words[-1]:
            manager = {"deb": "dpkg", "rpm": "rpm"}[self.package]
            return Outcome(0, f"x86_64\n/usr/bin/{manager}\n".encode(), "")
        environment = {**BASE_ENVIRONMENT, "LANG": "de_DE.UTF-8"}
        done = subprocess.run(words, input=data, env=environment, capture_output=True, check=False)
        if done.returncode != 0:
            raise UserError(done.stderr.decode())
        return Outcome(0, done.stdout, "")

    def perform(self, action: str) -> None:
        if action == "add":
            Release("1.0.0-1", {f"amd64.{self.package}": b"package"}).install(cast(Host, self))
        elif action == "upgrade":
            release_file.register("package")
        else:
            uninstall(str(self.directory), purge=False)


@pytest.fixture(params=["deb", "rpm"])
def host(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LocalHost:
    for name, script in {"dpkg": MANAGER, "rpm": MANAGER, "sleep": "#!/bin/sh\n"}.items():
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setitem(BASE_ENVIRONMENT, "PATH", f"{tmp_path}:{BASE_ENVIRONMENT['PATH']}")
    monkeypatch.setattr(layout, "get_package_format", lambda: request.param)
    return LocalHost(tmp_path, request.param)


for_each_action = pytest.mark.parametrize("action", ["add", "upgrade", "uninstall"])


@for_each_action
def test_the_manager_is_tried_until_its_lock_is_free(host: LocalHost, action: str) -> None:
    host.fail(LOCKED[host.package], times=2)
    host.perform(action)
    assert host.count_attempts() == 3


@for_each_action
def test_any_other_error_is_reported_at_once(host: LocalHost, action: str) -> None:
    host.fail("wesher-block.service has failed", times=2)
    with pytest.raises(UserError, match="wesher-block"):
        host.perform(action)
    assert host.count_attempts() == 1


def test_a_lock_that_is_never_released_is_reported_in_the_end(host: LocalHost) -> None:
    host.fail(LOCKED[host.package], times=1000)
    with pytest.raises(UserError, match=" lock "):
        host.perform("add")
    assert host.count_attempts() > 1
