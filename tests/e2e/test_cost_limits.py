"""Limits for costs that do not depend on the speed of the machine: imported modules, and system calls.

`dist/bench.sh` measures seconds and memory. A change that breaks a limit here would make all machines slower.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile

import pytest

from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import members
from tests.lab import Lab, until
from tests.lab.installation import find_python
from tests.lab.mesh import start, start_mesh, status

COMMAND = "import wesher.cli.main as main\nmain.CommandTable()[{!r}]"
AGENT = "import sys\nsys.modules['ssl'] = None\nimport wesher.agent.process"

IDLE_S = 60  # the calls come in bursts, which can push a shorter sample over the limit


@pytest.mark.parametrize(
    ("imports", "never"),
    [
        pytest.param(
            COMMAND.format("status"), {"asyncio", "cryptography", "landlockpy", "wesher.launcher"}, id="status"
        ),
        pytest.param(
            COMMAND.format("agent"),
            {"asyncio", "dns", "h11", "msgpack", "wesher.warden.server", "wesher.admin.control.client"},
            id="launcher",
        ),
        pytest.param(AGENT, {"click", "dns", "multiprocessing", "landlockpy", "wesher.launcher"}, id="agent"),
        *(pytest.param(COMMAND.format(name), {"dns"}, id=name) for name in ("check", "gateway")),
        pytest.param("import wesher.cli.troubleshooting.why.explanation", {"dns"}, id="why"),
        pytest.param("import wesher.admin.guests.manual", {"dns"}, id="guest"),
        *(
            pytest.param(COMMAND.format(name), {"wesher.admin.diagnosis", "wesher.gateway"}, id=f"Tab after {name}")
            for name in ("guest", "why")
        ),
    ],
)
@pytest.mark.smoke
def test_a_process_imports_only_what_it_needs(imports: str, never: set[str]) -> None:
    """Imports take most of the time of a start."""
    script = f"{imports}\nimport sys\nprint(*sys.modules, file=sys.stderr)"
    done = subprocess.run([find_python(), "-I", "-c", script], capture_output=True, text=True, check=True)
    modules = done.stderr.split()
    assert "wesher" in modules
    assert set() == never & set(modules)


@pytest.mark.root
@pytest.mark.hosts("plain", because="the limits were measured there, and an IPv6 host makes about 15% more calls")
@pytest.mark.parametrize(("size", "most"), [(1, 1050), (3, 2400)])
def test_an_idle_agent_makes_few_system_calls(make_lab: Callable[[int], Lab], size: int, most: int) -> None:
    """The limits are per minute. A lone node, which only checks its address and routes, makes about 950 calls, and one
    of three over 2,000. That is an average, because chance decides which node the others sync with."""
    nodes = make_lab(size).nodes
    daemons = start_mesh(nodes) if size > 1 else [start(nodes[0])]
    until(lambda: status(nodes[-1]), 15, "the node is up")
    time.sleep(10)  # after a change, members have news for each other

    agents = [daemon.agent_pid for daemon in daemons]
    calls = count_system_calls(agents, lambda: time.sleep(IDLE_S)) / size * 60 / IDLE_S
    assert 0 < calls <= most


@pytest.mark.root
def test_wireguard_go_gets_many_peers_with_each_request() -> None:
    with HelperMachine() as machine:
        machine.ensure_helper("--overlay-net", "10.64.0.0/10", "--max-peers", "1000")
        _, helper = machine.list_pids()
        wanted = members(1000, "many", "10.64.0.0/10")
        with closing(machine.connect(At.ADDRESSED)) as agent:
            assert 0 < trace([helper], lambda: agent.set(wanted), "--trace=sendto").count('"set=1') <= 20
            agent.set([])


def count_system_calls(pids: list[int], act: Callable[[], object]) -> int:
    """Return the number of system calls that processes make during a function."""
    summary = trace(pids, act, "--summary-only", "--summary-columns=calls,name")
    return next(int(line.split()[0]) for line in summary.splitlines() if line.endswith(" total"))


def trace(pids: list[int], act: Callable[[], object], *options: str) -> str:
    """Return what strace reports about processes during a function."""
    with TemporaryFile("w+") as report:
        attach = [f"--attach={pid}" for pid in pids]
        tracer = subprocess.Popen(["strace", "--follow-forks", *options, *attach], stderr=report)
        for status_file in (Path(f"/proc/{pid}/status") for pid in pids):
            until(lambda f=status_file: f"TracerPid:\t{tracer.pid}\n" in f.read_text(), 10, "strace is attached")
        act()
        tracer.terminate()
        tracer.wait(30)
        report.seek(0)
        return report.read()
