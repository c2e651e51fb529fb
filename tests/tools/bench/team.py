"""What a team runs: installed servers under systemd, an owner who manages them over ssh, and guests with names.

Each host is a Debian machine of tests/deploy. They share one Ethernet and this machine's cores.
"""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from tests.deploy.machine import SUITES, Machine, MachineFactory
from tests.lab import Lab, until
from tests.tools.bench.first_ping import PING
from tests.tools.bench.node import SETTLE_S, Program, read_proportional_memory
from tests.tools.bench.table import Result
from tests.tools.bench.throughput import CUBIC

SERVERS: Final = ("hub1", "web1", "web2", "db1")
MESH_NET: Final = "10.70.0.0/16"

_INSTALL: Final = """
sh /srv/*.run
systemctl enable systemd-networkd ssh
mkdir -p ~/.ssh
ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519
ssh-keygen -qt ed25519 -N '' -f ~/owner
cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys
echo 'StrictHostKeyChecking accept-new' >~/.ssh/config
"""
_NETWORK: Final = "[Match]\nName=eth0\n[Network]\nAddress={address}/24\nGateway=192.168.77.254\n"

_CONNECT_GUEST: Final = """
grep -v ^DNS /run/{name}.conf >/etc/wireguard/office.conf
WG_QUICK_USERSPACE_IMPLEMENTATION=/opt/wesher/current/bin/wireguard-go wg-quick up office >/run/wg-quick.log 2>&1
"""
"""The machine has no resolvconf, which wg-quick would pass the DNS server to."""


class Host:
    """A machine that keeps its disk and its address from one boot to the next. It is off at first."""

    def __init__(self, factory: MachineFactory, lab: Lab, name: str, number: int, installed: Machine) -> None:
        self.name = name
        self.address = f"192.168.77.{100 + number}"
        self._factory = factory
        self._lab = lab
        self._srv = installed.srv
        self._boots = 0
        self._machine: Machine | None = None

        identity = factory.directory(name)
        (identity / "etc/systemd/network").mkdir(parents=True)
        (identity / "etc/systemd/network/eth0.network").write_text(_NETWORK.format(address=self.address))
        (identity / "etc/hostname").write_text(f"{name}\n")
        (identity / "etc/machine-id").write_text(f"{number:032}\n")
        self._layers = (identity, installed.written_files, *installed.layers)
        self._mac = f"02:00:00:00:00:{number:02x}"

    @property
    def machine(self) -> Machine:
        assert self._machine is not None, f"{self.name} is off"
        return self._machine

    def boot(self) -> None:
        self._boots += 1
        directory = self._factory.directory(f"{self.name}-{self._boots}")
        self._machine = Machine(directory, self._layers, self._srv, [f"--hostname={self.name}"], self._plug_in)
        self._layers = (self._machine.written_files, *self._layers)

    def _plug_in(self, pid: int) -> None:
        port = f"{self.name}-{self._boots}"
        self._lab.lan.ip(
            f"link add name {port} type veth peer name eth0 address {self._mac} netns {pid}",
            f"link set {port} master lan up",
        )

    def shut_down(self) -> None:
        self.machine.shut_down()
        self.close()

    def close(self) -> None:
        if self._machine is not None:
            self._machine.kill()
            self._machine = None

    def run(self, commands: str) -> str:
        return self.machine.run_ok("sh", "-ec", f"cd\n{commands}")


def install(factory: MachineFactory, installer: Path) -> Machine:
    """Return a machine that has wesher installed and is off again, for each `Host` to start with its disk."""
    with factory.machine(installer.parent) as installed:
        installed.run_ok("sh", "-ec", _INSTALL)
        installed.run_ok("sync")
    return installed


def measure_team(program: Program, *, rounds: int, transfer_s: int) -> Iterator[Result]:
    """Measure the owner's commands, a guest's throughput, a server's boot, and the memory of the guests' hub."""
    assert program.installer is not None
    with MachineFactory(SUITES[0]) as factory, Lab(0) as lab, ExitStack() as stack:
        installed = install(factory, program.installer)
        hosts = [Host(factory, lab, name, number, installed) for number, name in enumerate(("laptop", *SERVERS), 1)]
        for host in hosts:
            stack.enter_context(closing(host))
            host.boot()
        laptop, hub, web, *_ = hosts
        _found_mesh(laptop, hosts[1:])

        _add_guest(laptop, hub, "anna-mac")  # the first one also sets the hub up
        for number in range(rounds):
            yield from _time_commands(laptop, hub, number)

        laptop.run(_CONNECT_GUEST.format(name="anna-mac"))
        for _ in range(rounds):
            yield Result("TCP from a guest through its hub to a node, Mbit/s", _transfer(laptop, web, transfer_s))
        for _ in range(rounds):
            yield Result("boot under systemd to first ping from a node, s", _time_boot(web, hub))

        for host in hosts:
            if host is not hub:
                host.shut_down()  # or they would share the hub's libraries, and make it look smaller
        yield from _measure_hub_memory(hub)


def _run_owner(laptop: Host, words: str) -> float:
    """Run wesher-owner, which must succeed, and return how many seconds it took."""
    began = time.monotonic()
    laptop.run(f"wesher-owner --key owner {words}")
    return time.monotonic() - began


def _found_mesh(laptop: Host, servers: Sequence[Host]) -> None:
    for server in servers:
        until(lambda host=server: laptop.machine.run("ssh", host.address, "true").status == 0, 30, "sshd answers")
    logins = " ".join(f"{server.name}={server.address}" for server in servers)
    _run_owner(laptop, f"init --yes --overlay-net {MESH_NET} {logins}")
    laptop.run("""printf '["*"]\\nallow = ["anna-*:5201", "hub1:9100"]\\n' >>mesh.toml""")
    _run_owner(laptop, "apply --yes")


def _add_guest(laptop: Host, hub: Host, name: str) -> float:
    endpoint = f"--endpoint {hub.address}"
    return _run_owner(laptop, f"guest add {name} --via hub1 {endpoint} --names --yes --output /run/{name}.conf")


def _time_commands(laptop: Host, hub: Host, number: int) -> Iterator[Result]:
    size = len(SERVERS)
    yield Result("wesher-owner plan on real hosts, s", _run_owner(laptop, "plan"), size)

    laptop.run(f"""sed -i 's/"hub1:9100"/&, "hub1:{9101 + number}"/' mesh.toml""")
    yield Result("wesher-owner apply of a rule to all real hosts, s", _run_owner(laptop, "apply --yes"), size)

    took_s = _add_guest(laptop, hub, f"anna-phone{number}")
    yield Result("wesher-owner guest add that all real hosts admit, s", took_s, size)


def _transfer(guest: Host, server: Host, seconds: int) -> float:
    """Return the throughput in Mbit/s. The machines have no iperf3, so this one's runs in their networks."""

    def make_command(host: Host, *words: str) -> list[str]:
        return ["nsenter", f"--target={host.machine.pid}", "--net", "iperf3", *words]

    address = json.loads(server.run("wesher status --json"))["node"]["overlay_addr"]
    with subprocess.Popen(make_command(server, "--server", "--one-off"), stdout=subprocess.DEVNULL) as listener:
        try:
            until(lambda: server.run("ss -Hltn sport = :5201"), 20, "iperf3 listens")
            client = make_command(guest, "--client", address, "--time", str(seconds), "--json", *CUBIC)
            report = json.loads(subprocess.check_output(client, timeout=seconds + 30))
        finally:
            listener.kill()
    return float(report["end"]["sum_received"]["bits_per_second"]) / 1e6


def _time_boot(host: Host, other: Host) -> float:
    """Reboot `host`, and return the seconds from the start of its machine until `other` gets an answer to a ping."""
    host.shut_down()
    time.sleep(SETTLE_S)

    command = other.machine.command("timeout", "120", "sh", "-c", PING, host.name)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as ping:
        began = time.time()
        host.boot()
        output, _ = ping.communicate()
    answer = re.search(r"\[([\d.]+)\] \d+ bytes from", output)
    assert answer is not None, f"{host.name} has not answered"
    return float(answer[1]) - began


def _measure_hub_memory(hub: Host) -> Iterator[Result]:
    time.sleep(SETTLE_S)
    hub.run("systemctl is-active wesher wesher-privhelper wesher-gateway-watch wesher-names")

    total_mb = 0.0
    wireguard_mb = 0.0
    for pid in _list_service_processes(hub):
        size_mb = read_proportional_memory(pid) / 1000
        total_mb += size_mb
        if Path(f"/proc/{pid}/comm").read_text().startswith("wireguard-go"):
            wireguard_mb += size_mb
    yield Result("memory of a hub with guests and names, without wireguard-go, MB", total_mb - wireguard_mb)
    if wireguard_mb:
        yield Result("  its two wireguard-go processes, after the transfers, MB", wireguard_mb)


def _list_service_processes(host: Host) -> Iterator[int]:
    """Yield the pids, as this machine sees them, of all processes in wesher's units on `host`."""
    namespace = Path(f"/proc/{host.machine.pid}/ns/pid").readlink()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just exited
            unit = (process / "cgroup").read_text().rpartition("/")[2]
            if "wesher" in unit and (process / "ns/pid").readlink() == namespace:
                yield int(process.name)
