"""Who listens and who can become root, on an installed node that has every feature turned on."""

from __future__ import annotations

import re
from typing import Final

import pytest

from tests.deploy.machine import CHECKOUT, Machine, MachineFactory
from tests.deploy.mesh import EVERY_FEATURE, connect, helper_pid, main_pid
from tests.deploy.releases import ROOT, on_each_debian
from tests.lab import until
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

NET_ADMIN: Final = 1 << 12
PORTS: Final = {653, 7946, 7947, 9586, 51820, 51821, 51822}

PROBE: Final = """
systemd-run --quiet --no-ask-password /bin/true 2>/dev/null && echo systemd
[ "$(id -u)" != 0 ] || echo uid-0
for path in /etc /run/systemd/system /run/initctl /proc/sys/kernel/core_pattern /proc/1/root/etc; do
  [ ! -w $path ] || echo $path
done
[ ! -r /etc/shadow ] || echo /etc/shadow
echo done
"""

# Every user may open both files, so only the sandbox can be in the way.
DEVICE_PROBE: Final = """
for path in /dev/net/tun /var/tmp/public; do
  ! (: <$path) 2>/dev/null || echo $path
done
echo done
"""

TRIPWIRE: Final = """
import os, sys
with open("/proc/self/status") as status:
    if 0 in os.getresuid() or "CapPrm:\\t" + 16 * "0" not in status.read():
        print("tripped by", sys.argv, file=sys.stderr, flush=True)
        os._exit(99)
"""

_NOT_SANDBOX: Final = re.compile(r"Exec(?!Paths)|Type|Restart|Remain|Standard|Watchdog|RuntimeDirectory")


def list_services(machine: Machine) -> set[str]:
    """Return the installed services, with templates as the second mesh's, and those that were made at run time."""
    listed = machine.run_ok("systemctl", "list-unit-files", "--no-legend", "--full", "wesher*.service")
    return {line.split()[0].replace("@.", "@lab.") for line in listed.splitlines()}


def run_probe(machine: Machine, unit: str) -> list[str]:
    """Run the probe with the unit's user and sandbox, and return what has worked."""
    sections = re.findall(r"(?ms)^\[Service\]$(.*?)(?=^\[|\Z)", machine.run_ok("systemctl", "cat", unit))
    lines = [line for line in re.findall(r"(?m)^\w+=.*", "".join(sections)) if not _NOT_SANDBOX.match(line)]
    lines += ["Type=oneshot", "ExecStart=/bin/sh /usr/lib/probe", f"StandardOutput=file:/run/{unit}.out"]
    machine.write(f"/run/systemd/system/probe-{unit}", "\n".join(["[Service]", *lines, ""]))
    machine.run_ok("systemctl", "start", f"probe-{unit}")
    *ways, last = machine.run_ok("cat", f"/run/{unit}.out").split()
    assert last == "done"
    return ways


def list_documented_root_units() -> set[str]:
    section = (CHECKOUT / "security/sandboxes.md").read_text().partition("\n### Units that are root\n")[2]
    return set(re.findall(r"(?m)^\| `(wesher\S*\.service)`", section.partition("\n#")[0]))


def read_status(machine: Machine, pid: int) -> dict[str, str]:
    return dict(re.findall(r"(\w+):\t(.*)", machine.run_ok("cat", f"/proc/{pid}/status")))


def find_privileged_listeners(machine: Machine) -> set[str]:
    """The kernel's WireGuard has no process, and systemd only keeps the agent's sockets without reading them."""
    sockets = machine.run_ok("ss", "--no-header", "--listening", "--numeric", "--processes", "--tcp", "--udp", "--raw")
    assert {int(line.split()[4].rpartition(":")[2]) for line in sockets.splitlines()} >= PORTS, sockets
    found = set()
    for pid in set(re.findall(r"pid=(\d+)", sockets)) - {"1"}:
        process = read_status(machine, int(pid))
        ids = " ".join(process[name] for name in ("Uid", "Gid", "Groups")).split()
        if "0" in ids or int(process["CapPrm"], 16) or process["NoNewPrivs"] != "1":
            found.add(machine.run_ok("cat", f"/proc/{pid}/cmdline").replace("\0", " "))
    return found


@on_each_debian
def test_no_listener_is_root_and_only_the_units_that_are_documented_as_root_can_become_it(machine: Machine) -> None:
    connect(machine)
    machine.run_ok("sh", "-ec", EVERY_FEATURE, Owner().option)
    machine.write("/usr/lib/probe", PROBE)
    listeners = find_privileged_listeners(machine)
    ways = {unit: run_probe(machine, unit) for unit in list_services(machine)}
    print(ways)

    assert "systemd" in ways["wesher-mounts.service"], "the probe finds a way where there is one"
    root_units = {unit.replace("@lab", "") for unit, found in ways.items() if found}
    assert (listeners, root_units) == (set(), list_documented_root_units())


@on_each_debian
def test_no_process_that_reads_the_agents_bytes_has_a_capability(machine: Machine) -> None:
    connect(machine)
    machine.run_ok("sh", "-ec", EVERY_FEATURE, Owner().option)
    for instance in ("", "@lab"):
        agent = main_pid(machine, f"wesher{instance}")
        warden = main_pid(machine, f"wesher-privhelper{instance}")
        helper = helper_pid(machine, f"wesher-privhelper{instance}")
        for pid, held in ((agent, 0), (warden, 0), (helper, NET_ADMIN)):
            process = read_status(machine, pid)
            sets = [int(process[name], 16) for name in ("CapPrm", "CapEff", "CapInh", "CapAmb")]
            assert (sets, process["NoNewPrivs"], process["Seccomp"]) == ([held, held, 0, 0], "1", "2")

        sockets = machine.run_ok("ss", "--no-header", "--all", "--processes", "--socket=unix_seqpacket")
        assert [f"pid={pid}," in sockets for pid in (agent, warden, helper)] == [True, True, False]


@on_each_debian
def test_no_sandbox_opens_a_needless_device_and_no_daemon_sees_temporary_files(
    factory: MachineFactory, machine: Machine
) -> None:
    """systemd enforces DevicePolicy= with BPF, which systemd-nspawn forbids by default."""
    machine.write("/usr/lib/probe", DEVICE_PROBE)
    machine.write("/var/tmp/public", "")
    with factory.machine(machine.srv, machine.layer(), ["--system-call-filter=bpf"]) as node:
        connect(node)
        node.run_ok("sh", "-ec", EVERY_FEATURE, Owner().option)
        opened = {unit.removesuffix(".service"): run_probe(node, unit) for unit in list_services(node)}

    assert opened.pop("wesher-rules") == ["/dev/net/tun", "/var/tmp/public"], "this unit has no sandbox"
    assert opened.pop("wesher-wireguard-go") == opened.pop("wesher-wireguard-go@lab") == ["/dev/net/tun"]
    assert [unit for unit, paths in opened.items() if "/dev/net/tun" in paths] == []
    assert not any(opened[unit] for unit in ("wesher", "wesher-privhelper", "wesher-gateway-watch", "wesher-names"))


@on_each_debian
def test_the_watcher_does_its_work_without_root(machine: Machine) -> None:
    connect(machine)
    machine.run_ok("sh", "-ec", EVERY_FEATURE, Owner().option)
    forwarding = "/proc/sys/net/ipv4/ip_forward"
    machine.run_ok("sh", "-ec", f"nft delete table ip wesher; echo 0 >{forwarding}")
    until(lambda: machine.run("nft", "list", "table", "ip", "wesher").status == 0, 10, "the table is back")
    until(lambda: machine.run_ok("cat", forwarding) == "1\n", 10, "forwarding is on again")
    owner = ("stat", "--format=%U", "/run/wesher.gateway/verdicts")
    until(lambda: machine.run_ok(*owner) == "wesher-priv\n", 10, "the watcher has renewed the verdicts")

    machine.run_ok("systemctl", "start", "wesher-gateway")
    until(lambda: machine.run_ok(*owner) == "wesher-priv\n", 10, "it has taken over from root again")


@pytest.mark.parametrize(("name", "target"), [("lock", "/etc/planted"), ("ip", "/etc/secret")])
def test_root_follows_no_link_that_the_watcher_has_planted(machine: Machine, name: str, target: str) -> None:
    connect(machine)
    machine.write("/etc/secret", "password", "600")
    machine.run_ok("sh", "-ec", f"mkdir -p /run/wesher.gateway; ln -s {target} /run/wesher.gateway/{name}")
    done = machine.run("wesher", "gateway", "--routes", "192.168.77.0/24")
    assert "password" not in machine.run_ok("nft", "list", "ruleset")
    assert machine.run("test", "-e", "/etc/planted").status == 1
    assert "symbolic link" in done.err


def test_no_privileged_process_loads_a_module_of_the_agent(machine: Machine) -> None:
    """Python runs a package's __init__.py before any of its modules."""
    package = f"{ROOT}/current/lib/packages/wesher/agent"
    machine.write(f"{package}/__init__.py", TRIPWIRE)
    machine.run_ok("sh", "-c", f"rm {package}/__pycache__/__init__.*")  # it is never checked against its source
    assert "tripped" in machine.run(f"{ROOT}/current/bin/python", "-IBc", "import wesher.agent.swim").err

    connect(machine)
    machine.run_ok("sh", "-ec", EVERY_FEATURE, Owner().option)
    commands = "check", "status --check", "members", "graph", "key list", "invite", "set mtu=1380", "leave"
    for command in (*commands, "uninstall"):
        done = machine.run("wesher", *command.split())
        assert done.status in (0, 4), done  # with 4, it has found that this node isn't approved
        assert "tripped" not in done.err
    assert "tripped" not in machine.run_ok("journalctl")
