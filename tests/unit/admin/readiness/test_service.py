"""`wesher check --unit`: the settings that systemd reports become options, and files and devices are checked.

The properties are those of org.freedesktop.systemd1(5). tests/deploy asks the real systemd.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from wesher.admin.readiness.machine import check_service
from wesher.common.findings import Severity
from wesher.common.service import dbus, instance
from wesher.common.service import systemd as unit
from wesher.common.service.systemd import NoUnit, Service, read_service

Settings = dict[str, Any]

SOCKET = "/run/wesher-priv/lab.sock"
AGENT = ("/usr/bin/wesher", "--helper-socket", SOCKET)
VARIABLES = """
# a comment
WESHER_MTU=1400
WESHER_JOIN="a,b"
; another
LEVEL = debug
MORE=--init --mtu \\
1300
WESHER_PROFILE=
"""


def settings_of(name: str, *command: str, **others: object) -> Settings:
    """Return the properties of a loaded service that starts `command`."""
    start = [command[0], command, False, 0, 0, 0, 0, 0, 0, 0]
    found = {"Id": f"{name}.service", "LoadState": "loaded", "ExecStart": [start], "User": "", "StandardInput": "null"}
    empty = {"Environment": [], "EnvironmentFiles": [], "LoadCredential": []}
    return {**found, **empty, "NeedDaemonReload": False, **others}


class Systemd:
    """Answers D-Bus calls. `services` has the settings by name, and can be changed."""

    def __init__(self) -> None:
        self.services = {
            "wesher@lab": settings_of("wesher@lab", *AGENT, User="wesher-lab"),
            "wesher-privhelper@lab": settings_of(
                "wesher-privhelper@lab", "/usr/bin/wesher-privhelper", User="wesher-priv-lab", StandardInput="file"
            ),
            "my-mesh": settings_of("my-mesh", "/usr/bin/wesher"),
        }

    def call(self, path: str, _interface: str, method: str, argument: str) -> object:
        if method == "LoadUnit":
            return f"/{argument.removesuffix('.service')}"
        settings = self.services.get(path[1:]) or settings_of("none", "", LoadState="not-found")
        return {key: ("signature", value) for key, value in settings.items()}


@pytest.fixture
def systemd(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Systemd:
    """Return a systemd with three services, and let the directory of credentials be empty."""
    made = Systemd()
    monkeypatch.setattr(dbus, "call_systemd", made.call)
    monkeypatch.setattr(unit, "_CREDENTIAL_DIRECTORIES", (str(tmp_path),))
    return made


def test_an_agent_is_checked_with_its_helper(systemd: Systemd) -> None:
    """The agent's variables have priority over those of its helper."""
    systemd.services["wesher@lab"]["Environment"] = ["WESHER_STATE_DIR=/srv/my mesh=1", "WESHER_MTU=1400", "PATH=/bin"]
    systemd.services["wesher-privhelper@lab"]["Environment"] = ["WESHER_NODE_NAME=me", "WESHER_MTU=1280"]
    found = read_service("wesher@lab")
    assert found.words == ["--helper-socket", SOCKET]
    assert found.variables == {
        "WESHER_STATE_DIR": "/srv/my mesh=1",
        "WESHER_NODE_NAME": "me",
        "WESHER_MTU": "1400",
        "WESHER_LISTEN": SOCKET,
        "WESHER_USER": "wesher-lab:wesher-priv-lab",
    }
    assert read_service("wesher@lab.service") == found


def test_a_unit_that_runs_the_single_command_has_no_helper_service(systemd: Systemd) -> None:
    """Its user is root, and its arguments stay as they are, also with spaces."""
    systemd.services["my-mesh"] = settings_of("x", "/opt/bin/wesher", "agent", "--state-dir", "/srv/my mesh")
    found = read_service("my-mesh")
    assert (found.words, found.variables, found.helper) == (["--state-dir", "/srv/my mesh"], {}, None)


def test_files_of_variables_are_read_as_at_the_start(systemd: Systemd, tmp_path: Path) -> None:
    """They have priority over the variables of the unit, and their values replace names in the arguments."""
    (tmp_path / "default").write_text(VARIABLES)
    systemd.services["my-mesh"] = settings_of(
        "my-mesh",
        *("/usr/bin/wesher", "--log-level=${LEVEL}", "$MORE", "$NONE"),
        Environment=["WESHER_MTU=1280", "WESHER_PROFILE=lan"],
        EnvironmentFiles=[[f"{tmp_path}/none", True], [f"{tmp_path}/default", False]],
    )
    found = read_service("my-mesh")
    assert found.words == ["--log-level=debug", "--init", "--mtu", "1300"]
    assert found.variables == {"WESHER_MTU": "1400", "WESHER_JOIN": "a,b", "WESHER_PROFILE": ""}


@pytest.mark.parametrize("is_absolute", [False, True])
def test_a_credential_is_the_cluster_key_if_no_other_is_given(
    systemd: Systemd, tmp_path: Path, is_absolute: bool
) -> None:
    """The daemon does the same. A credential without a file is no key."""
    service = systemd.services["my-mesh"]
    path = tmp_path / "wesher.key"
    service["LoadCredential"] = [["other", "/dev/null"], ["cluster-key", str(path) if is_absolute else path.name]]
    assert read_service("my-mesh").variables == {}
    path.touch()
    assert read_service("my-mesh").variables == {"WESHER_CLUSTER_KEY_FILE": str(path)}
    for other in ("WESHER_CLUSTER_KEY=x", "WESHER_CLUSTER_KEY_FILE=/x"):
        service["Environment"] = [other]
        assert read_service("my-mesh").variables == dict([other.split("=")])
    service["Environment"] = []
    service["ExecStart"][0][1] = ["/usr/bin/wesher", "--cluster-key-file=/x"]
    assert read_service("my-mesh").variables == {}


@pytest.mark.parametrize(
    ("name", "changed", "reason"),
    [
        ("wesher@wg7", {}, "systemd has no service wesher@wg7 to start (not-found); "),
        ("wesher@lab", {"LoadState": "masked"}, "systemd has no service wesher-privhelper@lab to start (masked); "),
        ("wesher@lab", {"EnvironmentFiles": [["/etc/none", False]]}, "/etc/none cannot be read: No such file or "),
        ("wesher@lab", {"ExecStart": []}, "wesher-privhelper@lab.service does not start wesher itself, "),
        (
            "wesher@lab",
            {"ExecStart": [["/bin/sh", ["/bin/sh", "-c", "exec wesher"], False, 0, 0, 0, 0, 0, 0, 0]]},
            "wesher-privhelper@lab.service does not start wesher itself, ",
        ),
    ],
)
def test_a_service_that_cannot_be_checked_is_refused_in_one_line(
    systemd: Systemd, name: str, changed: Settings, reason: str
) -> None:
    """The service of the helper is checked in the same way."""
    systemd.services["wesher-privhelper@lab"].update(changed)
    with pytest.raises(NoUnit) as caught:
        read_service(name)
    assert str(caught.value).startswith(reason)
    assert "\n" not in str(caught.value)


def test_without_systemd_one_line_says_so(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("_PRIVATE_SOCKET", "_SYSTEM_BUS"):
        monkeypatch.setattr(dbus, name, f"{tmp_path}/none")
    with pytest.raises(NoUnit, match=r"^cannot query systemd about the service \(No such file or directory\); .+$"):
        read_service("wesher")


def test_the_options_of_the_service_replace_the_variables_of_the_shell(
    systemd: Systemd, get_findings, directory
) -> None:
    """Options on the command line have priority over both."""
    places = [f"WESHER_{name}={directory}/{file}" for name, file in (("STATE_DIR", "state"), ("RUNTIME_DIR", "run"))]
    systemd.services["my-mesh"]["Environment"] = [*places, "WESHER_ADVERTISE_ADDR=192.0.2.7"]
    shell = {"WESHER_ADVERTISE_ADDR": "192.0.2.8", "WESHER_JION": "x"}
    for typed, address in (((), "192.0.2.7"), (("--advertise-addr", "192.0.2.9"), "192.0.2.9")):
        ((_, text),) = get_findings("address", "--unit", "my-mesh", *typed, env=shell)
        assert f" {address} is advertised" in text
    assert get_findings("environment", "--unit=my-mesh", env=shell) == []


# --- what systemd does before the start


def findings(service: Service, hosts_file: object = "/etc/hosts") -> list[tuple[Severity, str]]:
    """Return the findings about a service with these options."""
    return [(finding.severity, finding.text) for finding in check_service(service, str(hosts_file))]


def test_a_hosts_file_that_systemd_cannot_open_for_the_helper_is_an_error(systemd: Systemd, tmp_path: Path) -> None:
    """The helper would never start. systemd makes a missing file."""
    assert findings(read_service("wesher@lab"), tmp_path / "hosts") == []
    ((level, text),) = findings(read_service("wesher@lab"), tmp_path)
    assert level == Severity.PROBLEM
    assert text.startswith(f"{tmp_path} cannot be opened (Is a directory), so systemd cannot pass it to the helper")
    systemd.services["wesher-privhelper@lab"]["StandardInput"] = "null"
    assert findings(read_service("wesher@lab"), tmp_path) == []


@pytest.mark.parametrize("name", ["wesher@lab", "wesher-privhelper@lab"])
def test_a_service_that_has_changed_since_systemd_loaded_it_is_a_warning(
    systemd: Systemd, tmp_path: Path, name: str
) -> None:
    """The check uses the loaded version."""
    systemd.services[name]["NeedDaemonReload"] = True
    ((level, text),) = findings(read_service("wesher@lab"), tmp_path / "hosts")
    assert level == Severity.WARNING
    assert text.startswith(f"{name}.service has changed since systemd loaded it, ")


@pytest.mark.parametrize(
    ("name", "setting", "is_misplaced"),
    [
        ("wesher-privhelper@lab", "WESHER_OVERLAY_NET=100.64.0.0/16", True),
        ("wesher-privhelper@lab", "--accept-routes=192.168.7.0/24", True),
        ("wesher@lab", "WESHER_ROUTES=192.168.8.0/24", True),
        ("wesher@lab", "WESHER_ROUTES=192.168.9.0/24", False),
        ("wesher-privhelper@lab", "WESHER_KEY_DIR=/var/lib/wesher-priv-lab", False),
        ("wesher@lab", "WESHER_INTERFACE=lab", False),
        ("wesher@lab", "WESHER_MTU=1300", False),
    ],
)
def test_a_setting_that_blocking_or_forwarding_would_miss_is_a_warning(
    systemd: Systemd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, setting: str, is_misplaced: bool
) -> None:
    monkeypatch.setattr(instance, "SETTINGS_FILE", str(tmp_path / "wesher"))
    (tmp_path / "wesher-lab").write_text("WESHER_ROUTES=192.168.9.0/24\n")
    if setting.startswith("--"):
        systemd.services[name] = settings_of(name, "/usr/bin/wesher-privhelper", setting)
    else:
        systemd.services[name]["Environment"] = [setting]
    found = findings(read_service("wesher@lab"), tmp_path / "hosts")
    fix = f"{setting.partition('=')[2]} in {tmp_path}/wesher-lab"
    expected = [(Severity.WARNING, True)] if is_misplaced else []
    assert [(level, text.endswith(fix)) for level, text in found] == expected
