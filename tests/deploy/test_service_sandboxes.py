"""The running recorder and watcher of an installed hub can reach no key, and still do their work."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.lan import ADDRESS, plug_in
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import SERVE_PHONE, main_pid, start_pair, status
from tests.deploy.releases import EARLIER, NOW, ROOT, RUN
from tests.lab import Lab, Node, until
from tests.lab.guests import LINK, connect
from tests.lab.owner import Owner
from tests.lab.service_probe import (
    NETLINK_GENERIC,
    NETLINK_NETFILTER,
    NETLINK_ROUTE,
    TRIGGER,
    Report,
    find_report,
    make_patch,
)

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

RECORDER, WATCHER = UNITS = "wesher-connections", "wesher-gateway-watch"

NODE_KEY: Final = "/var/lib/wesher-priv/wgoverlay.key"
SECRETS: Final = (
    NODE_KEY,
    "/var/lib/wesher/wgoverlay.json",
    "/etc/default/wesher",
    "/etc/default/wesher.last-good",
    "/run/wesher.settings",
    f"/etc/wireguard/{LINK}.conf",
)
UAPI_SOCKETS: Final = ("/run/wireguard/wgoverlay.sock", f"/run/wireguard/{LINK}.sock")

OFFICE, PRINTER, WEBSITE = "192.168.88.0/24", "192.168.88.2", "93.184.215.14"
_OUTSIDE: Final = f"""
ip netns add outside
ip link add office0 type veth peer name eth0 netns outside
ip link add uplink0 type veth peer name eth1 netns outside
ip addr add 192.168.88.1/24 dev office0
ip addr add 93.184.215.1/24 dev uplink0
ip -n outside addr add {PRINTER}/24 dev eth0
ip -n outside addr add {WEBSITE}/24 dev eth1
for link in office0 uplink0; do ip link set $link up; done
for link in eth0 eth1; do ip -n outside link set $link up; done
ip route add default via {WEBSITE}
"""


def install(machine: Machine, version: str) -> None:
    done = RUN.install(machine, version)
    assert done.status == 0, done


def probe(machine: Machine) -> list[Report]:
    """Restart both services with the probe, and return their reports."""
    machine.run_ok("ls", *SECRETS)
    package = f"{ROOT}/current/lib/packages/wesher"
    machine.run_ok("sh", "-c", f"cat >>{package}/__init__.py", stdin="\n" + make_patch(SECRETS, UAPI_SOCKETS))
    machine.run_ok("sh", "-c", f"rm -f {package}/__pycache__/__init__.*")  # it is never checked against its source
    machine.run_ok("systemctl", "restart", *UNITS)
    machine.write(TRIGGER, "")

    def read_reports() -> list[Report]:
        logs = [
            machine.run_ok("journalctl", "--all", "--output=cat", f"_PID={main_pid(machine, unit)}") for unit in UNITS
        ]
        return list(filter(None, map(find_report, logs)))

    until(lambda: len(read_reports()) == len(UNITS), 30, "both have reported")
    machine.run_ok("rm", TRIGGER)
    return read_reports()


def check_work(machine: Machine, laptop: Node, port: int) -> None:
    """Check that the watcher repairs the guest's paths to a subnet and through the exit, and that the recorder notes
    a new connection to the `port` in that subnet, and the visit."""
    machine.run_ok("sh", "-ec", "nft delete table ip wesher; echo 0 >/proc/sys/net/ipv4/ip_forward")
    for target in (PRINTER, WEBSITE):
        until(partial(laptop.ping, target), 30, f"the guest reaches {target}")

    assert "refused" in laptop.run("timeout", "10", "bash", "-c", f"</dev/tcp/{PRINTER}/{port}", check=False).stderr
    answer = json.loads(machine.run_ok("wesher", "connections", "--json"))
    counts = {(entry["source"], entry["port"]): entry["count"] for entry in answer["connections"]}
    assert (counts.get(("laptop", port)), {visit["source"] for visit in answer["visits"]}) == (1, {"laptop"})


def start_hub(machine: Machine, lab: Lab) -> None:
    """Start a gateway with access rules, whose guest is the lab's node."""
    (laptop,) = lab.nodes
    plug_in(machine, lab, "port100")
    machine.run_ok("sh", "-ec", _OUTSIDE)
    machine.run_ok("wesher", "set", f"routes={OFFICE}")
    machine.run_ok("systemctl", "enable", "--now", "wesher")
    connect(laptop, machine.run_ok("wesher", "guest", "add", "--exit", "--endpoint", ADDRESS, "laptop"))
    machine.run_ok("wesher", "set", "--force", f"owner={Owner().option}", f"allow=laptop:{OFFICE}")
    until(lambda: status(machine)["node"]["overlay_addr"], 30, "it has an address")


def list_programs(machine: Machine, unit: str) -> list[str]:
    """Return the first three words of the command of each of the unit's processes, without the program's directory."""
    lines = machine.run_ok("ps", "-eo", "unit:64=,args=").splitlines()
    commands = [words for owner, *words in map(str.split, lines) if owner == f"{unit}.service"]
    return [" ".join([Path(program).name, *arguments[:3]]) for program, *arguments in commands]


def list_gaps(machine: Machine) -> set[str]:
    return {gap["reason"] for gap in json.loads(machine.run_ok("wesher", "connections", "--json"))["gaps"]}


def test_a_first_start_and_a_first_guest_get_the_recorder_a_new_sandbox_without_a_gap(machine: Machine) -> None:
    machine.run_ok("wesher", "set", f"owner={Owner().option}", "allow=web*:5432", "overlay-net=10.70.0.0/16")
    start_pair(machine)
    assert list_gaps(machine) == {"start"}
    assert list_programs(machine, RECORDER) == ["python -I -m wesher.recorder"], "only a hub has a lister"

    machine.run_ok("sh", "-ec", SERVE_PHONE)
    assert list_gaps(machine) == {"start"}
    assert [program.split()[0] for program in list_programs(machine, RECORDER)] == ["python", "sh"]
    assert machine.run_ok("systemctl", "show", "--value", "--property=NRestarts", RECORDER) == "2\n"
    log = machine.run_ok("journalctl", "--output=cat", f"--unit={RECORDER}", f"--unit={WATCHER}")
    assert [line for line in log.splitlines() if "cannot" in line or "Failed" in line] == []


def test_both_work_without_keys_through_upgrades_a_rollback_and_a_restart(
    factory: MachineFactory, upgrade_releases: Path
) -> None:
    with Lab(1) as lab, factory.machine(upgrade_releases) as machine:
        (laptop,) = lab.nodes
        install(machine, EARLIER)
        start_hub(machine, lab)
        recorder, watcher = probe(machine)  # it finds a way where there is one
        for report in (recorder, watcher):
            assert (NODE_KEY in report.files, NETLINK_GENERIC in report.netlink_families) == (True, True)
        assert recorder.sockets == [path for path in UAPI_SOCKETS if machine.run("test", "-S", path).status == 0]

        first_gaps = list_gaps(machine)  # from before it had rules
        for port, version in enumerate((NOW, EARLIER, NOW), start=1001):
            install(machine, version)
            check_work(machine, laptop, port)
            modules = [list_programs(machine, unit)[0].partition(" -m ")[2] for unit in UNITS]
            assert (modules == ["wesher.recorder", "wesher.gateway.watcher"]) == (version == NOW)

        for report in probe(machine):
            assert (report.files, report.sockets) == ([], [])
            assert report.netlink_families == [NETLINK_ROUTE, NETLINK_NETFILTER]
            assert {"click", "wesher.cli"}.isdisjoint(report.modules)

        machine.run_ok("systemctl", "restart", "wesher", WATCHER)
        check_work(machine, laptop, 1004)
        assert list_gaps(machine) - first_gaps <= {"exit"}
