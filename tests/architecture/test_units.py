"""The systemd units as files: systemd finds no fault in them, they expose no more than intended, and the templates
follow the plain units.

tests/vm/test_units.py looks at the running services."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dist.dev.units import make_templates
from tests.lab.ci import skip_but_in_ci

SHIPPED = Path(__file__).parent.parent.parent / "dist" / "systemd"
UNITS = sorted(path.name for path in SHIPPED.iterdir() if path.suffix in (".path", ".service", ".socket"))
MAX_EXPOSURE = {
    "wesher": 1.5,
    "wesher-privhelper": 1.6,
    "wesher-443": 1.7,
    "wesher-block": 1.5,
    "wesher-connections": 1.6,
    "wesher-domains": 2.2,
    "wesher-egress": 2.0,
    "wesher-hosts": 2.2,
    "wesher-mounts": 1.5,
    "wesher-settings": 2.0,
    "wesher-wireguard-go": 2.0,
    "wesher-gateway": 2.2,
    "wesher-gateway-watch": 1.9,
    "wesher-names": 1.7,
}
"""The highest exposure level of each unit, as systemd computes it. 10 means no restriction at all."""

UNCONFINED_COMMANDS = {
    "sh -c 'systemctl show --property=ActiveState,Job wesher.service": "asks systemd",
    "sh -c 'systemctl list-jobs %n": "asks systemd, and deletes an nftables table",
    "/bin/sh /usr/lib/wesher/await-mounts ": "follows root's own paths, and writes to /run itself",
    "/bin/sh -c 'PATH=/usr/bin:/bin; [ $SERVICE_RESULT = success ]": "writes to /run itself",
    "/bin/sh /usr/lib/wesher/guard-rules ": "reads the helper's settings, without following a link",
    '/bin/sh -c \'[ -z "$$WESHER_SPLIT_DNS" ] ': "follows root's settings, and writes to /run and /etc itself",
    "/bin/sh -c '[ ! -e /run/wesher": "reads root's settings, writes to /run itself, and asks systemd",
    "systemctl start wesher-settings": "asks systemd",
    "/usr/bin/wesher service refresh %n": "follows no link in the agent's directory, and writes as the helper's user",
    "/usr/bin/wesher service load wesher": "reads root's settings, and writes to /run itself",
    "sh -c 'grep -Eqs ": "reads root's settings, and only lists the watcher's files",
    "chmod g+w /run/wesher.gateway\n": "changes the directory itself, which only root can replace",
}
"""The start of each command that runs as root outside the sandbox, and why no confined process can misdirect it."""


@pytest.fixture
def analyze() -> None:
    """Skip the test if systemd-analyze is missing."""
    if shutil.which("systemd-analyze") is None:
        skip_but_in_ci("this machine has no systemd-analyze")


def run_analyze(*command: str) -> str:
    """Return everything that systemd-analyze prints."""
    done = subprocess.run(["systemd-analyze", *command], capture_output=True, text=True, check=False, timeout=60)
    return done.stdout + done.stderr


def test_systemd_finds_no_fault_in_any_unit(tmp_path: Path, analyze: None) -> None:
    """The test uses a program that exists in place of wesher's, and an instance of each template."""
    for name in UNITS:
        (tmp_path / name).write_text(re.sub(r"/usr/bin/w\S+", "/bin/true", (SHIPPED / name).read_text()))
    for name in UNITS:
        instance = tmp_path / name.replace("@.", "@lab.")
        if not instance.exists():
            instance.symlink_to(name)
    found = sorted(str(path) for path in tmp_path.iterdir() if "@." not in path.name)
    assert run_analyze("verify", "--man=no", *found) == ""


@pytest.mark.parametrize("name", [name for name in UNITS if name.endswith(".service")])
def test_the_exposure_of_each_unit_is_limited(name: str, analyze: None) -> None:
    output = run_analyze("security", "--offline=true", "--no-pager", str(SHIPPED / name))
    level = re.search(r"Overall exposure level for \S+: ([0-9.]+)", output)
    assert level is not None, output
    print(f"{name}: {level[1]}")
    assert float(level[1]) <= MAX_EXPOSURE[name.removesuffix(".service").removesuffix("@")]


def test_the_templates_are_up_to_date() -> None:
    """If this fails, run `python -m dist.dev.units`."""
    templates = {path.name: text for path, text in make_templates().items()}
    assert templates == {name: (SHIPPED / name).read_text() for name in UNITS if "@" in name}


@pytest.mark.parametrize("name", [name for name in UNITS if "@" in name])
def test_a_template_uses_no_user_or_file_of_the_first_mesh(name: str) -> None:
    """A new one needs a line in dist/dev/units.py."""
    directives = re.sub(r"(?m)^#.*", "", (SHIPPED / name).read_text())
    first_mesh = r"(?m)wgoverlay|(?:User|Group|Directory)=wesher(?:-priv)?$|/(?:etc/\w+|var/lib)/wesher(?![\w.-]*%i)"
    assert re.findall(first_mesh, directives) == []


def test_systemd_gives_no_files_of_the_agent_to_root() -> None:
    """With StateDirectory= and without User=, systemd would give all files in the directory to root. A program of the
    agent with the set-user-ID bit would keep this bit."""
    for name in UNITS:
        lines = (SHIPPED / name).read_text().splitlines()
        lasting = [line for line in lines if re.match(r"(State|Cache|Logs|Configuration)Directory=", line)]
        assert not lasting or [line for line in lines if line.startswith("User=")], name


def test_no_unit_owns_the_directory_of_wireguards_sockets() -> None:
    """systemd would give all sockets in it to the user of the unit, who could then read the keys of other tunnels. At
    the end of the unit, systemd would remove the directory."""
    for name in UNITS:
        lines = (SHIPPED / name).read_text().splitlines()
        assert not [line for line in lines if re.match(r"RuntimeDirectory=.*\bwireguard\b", line)], name


def test_each_command_that_escapes_its_sandbox_has_been_reviewed() -> None:
    """A confined process can replace any name in its directories with a link, even between two system calls of one
    command. So root must not give such a name to chmod, chown, cp or the like, nor let them find it with -R."""
    commands = []
    for path in [*(SHIPPED / name for name in UNITS), *SHIPPED.glob("drop-ins/*")]:
        commands += re.findall(r"(?m)^Exec\w+=[-@:]*[+!][-@:!]*(.*\n)", path.read_text())

    reviewed = tuple(UNCONFINED_COMMANDS)
    assert [command for command in commands if not command.startswith(reviewed)] == []
    for start in reviewed:
        assert any(command.startswith(start) for command in commands), f"no unit runs {start} any more"


def test_tmpfiles_only_creates_directories_where_nobody_but_root_can_write() -> None:
    """Other types of entry, such as Z, would have root change what is inside them."""
    entries = re.findall(r"(?m)^([^#\s]+) (\S+)", (SHIPPED / "tmpfiles.conf").read_text())
    assert {(kind, str(Path(path).parent)) for kind, path in entries} == {("d", "/run")}


@pytest.mark.covers("T-70")
def test_only_an_administrator_causes_the_signal_that_opens_addresses() -> None:
    """SIGTERM opens them. systemd would also send it for a restart, and if an agent never becomes ready."""
    for name in UNITS:
        lines = (SHIPPED / name).read_text().splitlines()
        if "WatchdogSec=60" in lines and "CapabilityBoundingSet=" not in lines:  # it has the helper
            assert {"RestartKillSignal=SIGUSR2", "TimeoutStartFailureMode=kill"} <= set(lines), name


def test_each_drop_in_names_the_directory_of_an_existing_unit(analyze: None) -> None:
    """The directory is in a comment at the beginning of the file."""
    drop_ins = sorted((SHIPPED / "drop-ins").glob("*.conf"))
    assert drop_ins
    for path in drop_ins:
        unit = re.search(r"Into /etc/systemd/system/(\S+)\.d/$", path.read_text(), re.MULTILINE)
        assert unit is not None, path.name
        assert unit[1] in UNITS


@pytest.mark.parametrize("name", ["wesher.service", "wesher@.service"])
def test_the_key_file_is_optional_in_a_way_that_systemd_247_understands(name: str) -> None:
    """Before version 251, systemd doesn't search /etc/credstore, and 247 fails on a credential without a path."""
    unit = (SHIPPED / name).read_text()
    assert "\nLoadCredential=cluster-key:/etc/credstore/" in unit
    assert "\nSetCredential=cluster-key:none\n" in unit
    assert "\nSetCredential=\n" in (SHIPPED / "drop-ins/key-file.conf").read_text(), "this file must not be optional"


@pytest.mark.parametrize("name", [name for name in UNITS if name.endswith(".service")])
def test_a_filtered_system_call_looks_like_one_that_the_kernel_lacks(name: str) -> None:
    """An old systemd filters calls that are newer than itself, such as clone3. Only ENOSYS makes glibc fall back."""
    assert "\nSystemCallErrorNumber=ENOSYS\n" in (SHIPPED / name).read_text()


@pytest.mark.parametrize("name", [name for name in UNITS if name.endswith(".service")])
def test_a_sandbox_confines_devices_without_needing_disk_space(name: str) -> None:
    """systemd prepares a private /dev or /tmp in the host's /tmp, and fails the unit if it runs out of room there."""
    unit = (SHIPPED / name).read_text()
    assert "\nDevicePolicy=closed\n" in unit
    assert not re.findall(r"(?m)^Private(?:Devices|Tmp)=", unit)


def test_the_oom_killer_prefers_other_processes_to_any_unit_that_keeps_running() -> None:
    """None is exempt, as it would be with -1000, because a compromised process could then exhaust the host."""
    for name in UNITS:
        unit = (SHIPPED / name).read_text()
        assert "\nRestart=" not in unit or re.search(r"(?m)^OOMScoreAdjust=-\d{3}$", unit), name
