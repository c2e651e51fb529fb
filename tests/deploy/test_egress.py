"""The service keeps a hijacked agent from local services, whatever happens to the firewall or the helper."""

from __future__ import annotations

import pytest

from tests.deploy.machine import Machine
from tests.deploy.mesh import AGENT, HELPER, start_pair, start_peer, status
from tests.deploy.releases import LATER, RUN, on_each_debian
from tests.hostile.local_services import DONE, make_attack
from tests.lab import until
from tests.lab.faults import expect_cause
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

APPEND_TO_AGENT = """
file=$(find /opt/wesher/current/ -path '*/wesher/agent/process.py')
cat >>$file
rm -f ${file%/*}/__pycache__/process.*
"""
ORDER = "/var/lib/wesher/be-hostile"
CLINGS = f"""
import time
_manager = ServiceManager(os.environ)
async def _cling(self):
    _manager.send("FDSTOREREMOVE=1\\nFDNAME=gossip")
    _manager.send("FDSTORE=1\\nFDNAME=x", [HELPER_FD])
    _manager.ready("in the mesh")
    while True:
        _manager.send("WATCHDOG=1\\nEXTEND_TIMEOUT_USEC=60000000")
        time.sleep(1)
if os.path.exists("{ORDER}"):
    Agent.run = _cling
"""
HIDES = """
import ctypes, platform, time
from wesher.warden.protocol import VERSION, Op
_manager, _syscall = ServiceManager(os.environ), ctypes.CDLL(None).syscall
_SYS_EXIT = {"x86_64": 60, "aarch64": 93}[platform.machine()]
def _stay():
    while True:
        _manager.send("WATCHDOG=1\\nEXTEND_TIMEOUT_USEC=60000000")
        time.sleep(1)
async def _hide(self):
    _manager.ready("in the mesh")
    os.write(HELPER_FD, bytes([VERSION, Op.BYE]))
    asyncio.get_running_loop().run_in_executor(None, _stay)
    _syscall(_SYS_EXIT, 0)  # only the main thread
Agent.run = _hide
"""
COUNT_PACKETS = """
table inet witness {
  chain input {
    type filter hook input priority 0
    udp dport 11211 counter
  }
}
"""


def can_send(machine: Machine, user: str = "wesher", to: str = "udp/127.0.0.1/11211") -> bool:
    done = machine.run("setpriv", f"--reuid={user}", "bash", "-c", f"echo >/dev/{to}")
    assert done.status == 0 or "not permitted" in done.err, done
    return done.status == 0


def has_old_nft(machine: Machine) -> bool:
    return "v0.9" in machine.run_ok("nft", "--version")


def await_table(machine: Machine) -> None:
    """With Debian 11's nft, the table has no owner, and is loaded again."""
    is_watched = "watching" in machine.run_ok("systemctl", "show", "--property=StatusText", "wesher-egress")
    assert is_watched == has_old_nft(machine)
    if is_watched:
        until(lambda: not can_send(machine), 2, "the table is back")
    assert not can_send(machine)


def check(machine: Machine) -> str:
    return machine.run("wesher", "status", "--check").out


def add_drop_in(machine: Machine, unit: str, line: str) -> None:
    machine.run_ok("mkdir", "-p", f"/etc/systemd/system/{unit}.d")
    machine.write(f"/etc/systemd/system/{unit}.d/own.conf", f"[Service]\n{line}\n")
    machine.run_ok("systemctl", "daemon-reload")


@on_each_debian
def test_the_table_outlasts_reloads_and_restarts_and_follows_the_settings(machine: Machine) -> None:
    start_pair(machine)
    start_peer(machine)
    assert (can_send(machine), can_send(machine, "nobody")) == (False, True)
    machine.write("/etc/nftables.conf", "flush ruleset\n" + machine.run_ok("nft", "list", "ruleset"))
    machine.run_ok("nft", "flush", "ruleset")
    await_table(machine)
    if has_old_nft(machine):
        assert expect_cause(Fault.GUARD_INTERRUPTED).is_start_of(check(machine))
    else:
        assert check(machine) == ""

    machine.run_ok("systemctl", "stop", "peer")
    new_port = "udp/127.0.0.1/7947"
    assert not can_send(machine, to=new_port)
    machine.run_ok("wesher", "set", "--force", "cluster-port=7947")
    machine.run_ok("nft", "-f", "/etc/nftables.conf")
    await_table(machine)
    assert can_send(machine, to=new_port)

    for command in (("restart", AGENT), ("restart", HELPER), ("daemon-reexec",)):
        machine.run_ok("systemctl", *command)
        assert not can_send(machine), command
    until(lambda: machine.run("wesher", "status").status == 0, 20, "it is back")
    machine.run_ok("wesher", "leave")
    until(lambda: "wesher-egress" not in machine.run_ok("nft", "list", "tables"), 10, "the table is gone")
    machine.run_ok("nft", "-f", "/etc/nftables.conf")  # as at boot
    assert can_send(machine)


def test_an_agent_that_has_ended_its_helper_stays_confined(machine: Machine) -> None:
    machine.run_ok("sh", "-ec", APPEND_TO_AGENT, stdin=make_attack(["udp 127.0.0.1 11211"], ends_helper=True))
    start_pair(machine)
    until(lambda: machine.run("systemctl", "is-active", HELPER).status != 0, 20, "the helper is gone")
    machine.run_ok("nft", "-f", "-", stdin=f"flush ruleset\n{COUNT_PACKETS}")

    def count_attempts() -> int:
        return machine.run_ok("journalctl", "-u", AGENT).count(DONE)

    before = count_attempts()
    until(lambda: count_attempts() > before + 2, 20, "the agent has tried again")
    assert "packets 0 " in machine.run_ok("nft", "list", "table", "inet", "witness")
    assert can_send(machine, "nobody")
    assert "packets 1 " in machine.run_ok("nft", "list", "table", "inet", "witness")


def test_stopping_the_unit_is_reported_and_masking_it_is_a_choice(machine: Machine) -> None:
    start_pair(machine)
    machine.run_ok("systemctl", "stop", "wesher-egress")
    assert can_send(machine)
    assert expect_cause(Fault.AGENT_NOT_CONFINED).is_in(check(machine))
    machine.run_ok("systemctl", "restart", AGENT)
    assert (can_send(machine), check(machine)) == (False, "")

    machine.run_ok("systemctl", "mask", "--now", "wesher-egress")
    machine.run_ok("systemctl", "restart", AGENT)
    assert status(machine)
    assert (can_send(machine), check(machine)) == (True, "")


def test_the_table_follows_a_new_interface_and_settings_that_root_does_not_own(machine: Machine) -> None:
    contact = "udp/127.0.0.1/6379"
    machine.write("/etc/default/wesher", "WESHER_JOIN=127.0.0.1:6379\n")
    start_pair(machine)
    assert can_send(machine, to=contact)
    machine.write("/etc/default/wesher", "WESHER_INTERFACE=mesh0\n", "600")
    machine.run_ok("chown", "nobody", "/etc/default/wesher")
    machine.run_ok("systemctl", "restart", AGENT)
    assert not can_send(machine, to=contact)


@pytest.mark.cures("EGRESS_UNIT_FAILED")
def test_drop_ins_never_remove_the_table_unnoticed(machine: Machine) -> None:
    machine.write("/root/wesher.env", "WESHER_SANDBOX=off\n")
    add_drop_in(machine, HELPER, "EnvironmentFile=/root/wesher.env")
    start_pair(machine)
    assert not can_send(machine)

    add_drop_in(machine, "wesher-egress.service", "InaccessiblePaths=/root")
    machine.run_ok("systemctl", "stop", AGENT, "wesher-egress")
    machine.run_ok("systemctl", "start", AGENT)
    assert expect_cause(Fault.EGRESS_UNIT_FAILED, unit="wesher-egress").is_in(check(machine))
    log = machine.run_ok("journalctl", "-b", "-u", "wesher-egress")
    assert ("/root/wesher.env" in log, "Traceback" in log) == (True, False)

    hold = "ExecStartPre=sleep infinity\nTimeoutStartSec=infinity"
    add_drop_in(machine, "wesher-egress.service", hold)
    until(lambda: "SubState=start-pre" in machine.run_ok("systemctl", "show", "wesher-egress"), 20, "it tries again")
    assert expect_cause(Fault.EGRESS_UNIT_FAILED, unit="wesher-egress").is_in(check(machine))

    machine.run_ok("systemctl", "revert", "wesher-egress")
    machine.run_ok("systemctl", "kill", "--signal=KILL", "wesher-egress")
    until(lambda: check(machine) == "", 20, "the unit has tried again")
    assert not can_send(machine)


@on_each_debian
def test_a_unit_that_keeps_missing_its_deadline_does_not_keep_the_node_out(machine: Machine) -> None:
    """systemd retries it for ever, and the agent is ordered after it."""
    add_drop_in(machine, "wesher-egress.service", "ExecStartPre=sleep infinity\nTimeoutStartSec=3")
    start_pair(machine)
    assert expect_cause(Fault.EGRESS_UNIT_FAILED, unit="wesher-egress").is_in(check(machine))


def test_an_agent_that_clings_to_its_helper_cannot_keep_new_settings_or_a_clean_agent_out(machine: Machine) -> None:
    machine.run_ok("sh", "-ec", APPEND_TO_AGENT, stdin=CLINGS)
    machine.run_ok("install", "-d", "-o", "wesher", "-m", "700", "/var/lib/wesher")
    machine.run_ok("touch", ORDER)
    start_pair(machine)
    machine.run_ok("rm", ORDER)
    machine.run_ok("systemctl", "kill", "--signal=KILL", AGENT)
    until(lambda: machine.run("wesher", "status").status == 0, 20, "a clean agent has connected")

    machine.run_ok("touch", ORDER)
    machine.run_ok("systemctl", "restart", AGENT)
    machine.run_ok("rm", ORDER)
    machine.run_ok("wesher", "set", "--force", "mtu=1300")
    assert "mtu 1300" in machine.run_ok("ip", "link", "show", "wgoverlay")


def test_an_agent_that_hides_its_program_and_never_stops_is_replaced_by_an_upgrade(machine: Machine) -> None:
    machine.run_ok("sh", "-ec", APPEND_TO_AGENT, stdin=HIDES)
    start_pair(machine)
    until(lambda: machine.run("systemctl", "is-active", HELPER).status != 0, 20, "the helper is gone")
    pid = machine.run_ok("systemctl", "show", "--value", "--property=MainPID", AGENT).strip()
    assert "zombie" in machine.run_ok("cat", f"/proc/{pid}/status")

    done = RUN.install(machine, LATER)

    assert done.status == 0, done
    assert machine.run("test", "-e", f"/proc/{pid}").status != 0
    assert status(machine)
