"""A team's devices in the mesh file, with wesher-owner on a laptop, systemd and sshd on the nodes, and wg-quick guests.

The tests share one mesh, and each leaves it as it found it. hub1 serves most guests, db1 is the gateway of an office,
and web1 serves a tablet that was added by hand before the mesh had an owner.
"""

from __future__ import annotations

import json
import re
import socket
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from ipaddress import ip_network
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest
from nacl.public import PrivateKey

from tests.deploy.machine import MachineFactory, Result
from tests.deploy.mesh import status
from tests.deploy.releases import EARLIER, NOW, RUN, Layers, Way
from tests.deploy.test_owner import Site, open_sites
from tests.lab import Node, bound, pages, until
from tests.lab.datagrams import open_socket, stream_datagrams
from tests.lab.guests import FILE, LINK, connect, look_up
from wesher.common.admission.encoding import encode_key

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

NODES: Final = ("hub1", "web1", "db1")
NAS, WEBSITE = "192.168.7.50", "93.184.215.14"
PORTS: Final = (443, 445, 5432)
RULES: Final = f"""
["@bob"]
members = ["bob-*"]

["hub*"]
accept-routes = ["192.168.7.0/24"]
allow = ["anna-mac:445"]

["web*"]
allow = ["@bob:443", "anna-*:443", "carl-*:443", "hub1:5432"]

["db*"]
routes = ["192.168.7.0/24"]
allow = ["web*:5432", "anna-mac:5432", "anna-mac:{NAS}/32:5432", "tablet:443", "carl-pc:{NAS}/32:445"]
must-deny = ["@bob"]
"""
OPEN: Final = {
    "anna-mac": {("hub1", 445), ("web1", 443), ("db1", 5432), ("nas", 5432)},
    "carl-pc": {("web1", 443), ("nas", 445)},
    "tablet": {("db1", 443)},  # web1 doesn't accept the office's subnet
}
ONLY_WEB: Final = {("web1", 443)}

_AGENT_FILE: Final = "file=$(find /opt/wesher/current/ -path '*/wesher/agent/process.py')"
_RESTART_AGENT: Final = "rm -f ${file%/*}/__pycache__/process.*; systemctl restart wesher"
_BREAK_AGENT: Final = f"{_AGENT_FILE}; cp $file /run/process.py; cat >>$file; {_RESTART_AGENT}"
_MEND_AGENT: Final = f"{_AGENT_FILE}; cat /run/process.py >$file; {_RESTART_AGENT}"
_SILENCE: Final = """
import asyncio
from wesher.agent.api import handlers
async def _say_nothing(*_):
    await asyncio.sleep(3600)
next(one for one in vars(handlers).values() if hasattr(one, "get_status")).get_status = _say_nothing
"""


@dataclass
class Team:
    site: Site
    pids: dict[str, int] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)
    devices: dict[str, Node] = field(default_factory=dict)

    def attempt(self, commands: str) -> Result:
        began = time.monotonic()
        done = self.site.laptop.run("sh", "-ec", f"cd; exec 2>&1; {commands}", seconds=bound(300))
        print(f"$ {commands}\n{done.out}(status {done.status} after {time.monotonic() - began:.0f} s)")
        return done

    def run(self, commands: str) -> str:
        done = self.attempt(commands)
        assert done.status == 0, done.out
        return done.out

    def read(self) -> str:
        return self.site.laptop.run_ok("cat", "/root/mesh.toml")

    def read_section(self, name: str) -> Any:
        return tomllib.loads(self.read())[name]

    def check_out(self, text: str) -> None:
        self.site.laptop.write("/root/mesh.toml", text)
        self.run("wesher-owner trust --yes")

    def add(self, name: str, options: str = "") -> None:
        self.run(f"wesher-owner guest add {name} --via hub1 --yes --output /run/{name}.conf {options}")
        self.connect(name, self.site.laptop.run_ok("sh", "-ec", f"cat /run/{name}.conf; rm /run/{name}.conf"))

    def connect(self, name: str, settings: str) -> None:
        device = self.devices[name] = self.site.lan.add_node()
        device.inside.ip("address flush dev eth0", f"address add 192.168.77.{100 + device.number}/24 dev eth0")
        connect(device, settings)
        self.pids[name], self.addresses[name] = device.inside.pid, re.findall(r"Address = ([\d.]+)", settings)[0]
        until(lambda: device.ping(self.addresses["web1"]), 20, f"{name} is connected")

    def add_host(self, name: str, address: str, neighbour: str) -> None:
        host, server = self.site.lan.add_node(), self.site.servers[neighbour]
        host.inside.ip(f"link add name lan type veth peer name lan netns {server.pid}", "link set dev lan up")
        host.inside.ip(f"address add {address}/24 dev lan")
        server.run_ok("sh", "-ec", f"ip address add {address.rpartition('.')[0]}.1/24 dev lan; ip link set lan up")
        self.pids[name], self.addresses[name] = host.inside.pid, address

    def scan(self, source: str, targets: Sequence[str] = (*NODES, "nas"), posing_as: str = "") -> set[tuple[str, int]]:
        """Return where a datagram arrives. A forger gets no reply, so a failed connection would prove nothing."""
        with ExitStack() as stack:
            sender = stack.enter_context(open_socket(self.pids[source], posing_as and self.addresses[posing_as]))
            receivers = {one: stack.enter_context(open_socket(self.pids[one[0]])) for one in product(targets, PORTS)}
            for (target, port), receiver in receivers.items():
                receiver.bind(("", port))
                with suppress(OSError):
                    sender.sendto(b"x", (self.addresses[target], port))
            time.sleep(bound(0.5))
            return {one for one, receiver in receivers.items() if _receives(receiver, 0)}

    @contextmanager
    def open_connection(self, source: str) -> Iterator[Callable[[], bool]]:
        """Yield a function that tells whether a TCP connection to web1 still carries data in either direction."""
        with open_socket(self.pids[source], kind=socket.SOCK_STREAM) as client:
            with open_socket(self.pids["web1"], kind=socket.SOCK_STREAM) as listener:
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.bind(("", 443))
                listener.listen()
                client.settimeout(bound(5))
                client.connect((self.addresses["web1"], 443))
                server, (address, _) = listener.accept()

            def carries_data() -> bool:
                client.send(b"x")
                server.send(b"x")
                return _receives(server, bound(1)) | _receives(client, bound(1))

            with server:
                assert (address, carries_data()) == (self.addresses[source], True)
                yield carries_data

    def reboot(self, name: str) -> None:
        self.pids[name] = self.site.reboot(name).pid

    def assert_settled(self) -> None:
        self.run("wesher-owner plan")
        self.site.await_no_complaint(*NODES)


@contextmanager
def open_mixed_team(
    factory: MachineFactory, releases: Path, rules: str, *, current: Sequence[str], earlier: Sequence[str]
) -> Iterator[Team]:
    """Yield a team without guests, whose file has these `rules`, and whose `earlier` nodes run that release."""
    with factory.machine(releases) as machine:
        assert RUN.install(machine, NOW).status == 0
        installed = machine.layer()

    with open_sites(factory, releases, lambda _: installed) as make_site:
        site = make_site(current, earlier)
        for name in earlier:
            assert RUN.install(site.servers[name], EARLIER).status == 0
        site.start_mesh(*site.servers)

        team = Team(site)
        team.run(f"wesher-owner init --yes {' '.join(site.servers)}")
        team.check_out(team.read() + rules)
        team.run("wesher-owner apply --yes")
        for name, server in site.servers.items():
            team.pids[name], team.addresses[name] = server.pid, status(server)["node"]["overlay_addr"]
        yield team


def _receives(receiver: socket.socket, timeout_s: float) -> bool:
    receiver.settimeout(timeout_s)
    with suppress(OSError):
        return bool(receiver.recv(1))
    return False


def _reaches_exactly(team: Team, source: str, ports: set[tuple[str, int]]) -> bool:
    return team.scan(source) == ports


def _paste(text: str, plan: str) -> str:
    """Add the sections in the output of `plan` to the file, or their lines to the sections that it has already."""
    for title, body in re.findall(r"(\[\S+\]).*\n((?: *[\w-]+ = .*\n)+)", plan.replace("HOST", "192.168.77.12")):
        text = text.replace(f"{title}\n", f"{title}\n{body}") if title in text else f"{text}\n{title}\n{body}"
    return text


@pytest.fixture(scope="module")
def team(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Team]:
    with open_sites(factory, releases, layers) as make_site:
        site = make_site(NODES, [])
        site.start_mesh(*NODES)
        team = Team(site)
        for name, server in site.servers.items():
            team.pids[name], team.addresses[name] = server.pid, status(server)["node"]["overlay_addr"]
        team.add_host("nas", NAS, "db1")
        team.add_host("website", WEBSITE, "hub1")
        team.connect(
            "tablet", site.servers["web1"].run_ok("wesher", "guest", "add", "tablet", "--endpoint=192.168.77.12")
        )
        team.run(f"wesher-owner init --yes {' '.join(NODES)}")
        plan = team.attempt("wesher-owner plan")
        assert plan.status != 0, "a guest that was added by hand is drift"
        team.check_out(_paste(team.read(), plan.out) + RULES)
        team.run("wesher-owner apply --yes")
        with site.losing_no_packet(*NODES):
            team.add("anna-mac", "--exit --endpoint 192.168.77.11")
        team.add("carl-pc", "--names")
        yield team


def test_every_guest_reaches_exactly_what_the_file_says_and_lends_nothing_to_its_node(team: Team) -> None:
    """The tablet still has the configuration from before its adoption."""
    assert {name: team.scan(name) for name in OPEN} == OPEN
    assert team.scan("hub1", ("web1", "db1", "nas")) == {("web1", 5432)}
    team.assert_settled()
    assert set(OPEN) <= set(team.run("wesher-owner status").split())


def test_status_tells_a_working_endpoint_from_a_wrong_one(team: Team) -> None:
    def check() -> tuple[int, set[str]]:
        done = team.attempt("wesher-owner status --json 2>/dev/null")
        return done.status, {endpoint["result"] for endpoint in json.loads(done.out)["guest_endpoints"]}

    assert check() == (0, {"answers"})
    text = team.read()
    try:
        team.check_out(text.replace('guest-endpoint = "192.168.77.11', 'guest-endpoint = "192.168.77.12'))
        assert check() == (4, {"answers", "wrong address"})
    finally:
        team.check_out(text)
    assert "(none)" not in team.site.servers["hub1"].run_ok("wg", "show", LINK, "allowed-ips")


@pytest.mark.covers("T-96")
def test_nobody_poses_as_a_guest_or_connects_to_one(team: Team) -> None:
    for source in ("carl-pc", "tablet", *NODES):
        others = [one for one in (*NODES, "nas") if one != source and (source, one) != ("db1", "nas")]
        assert team.scan(source, others, posing_as="anna-mac") == set(), source
    for source in ("anna-mac", *NODES):
        assert team.scan(source, ("carl-pc", "tablet")) == set(), source


def test_guests_have_names_and_an_exit_if_the_file_says_so(team: Team) -> None:
    for name in ("anna-mac", "carl-pc"):
        assert look_up(team.devices[name], "web1.mesh") == team.addresses["web1"]
    widen = f"wg set office peer $(wg show office peers) allowed-ips 0.0.0.0/0; ip route add {WEBSITE} dev office"
    team.devices["carl-pc"].run("sh", "-ec", widen)
    assert [team.devices[name].ping(WEBSITE) for name in ("anna-mac", "carl-pc")] == [True, False]


def test_a_colleague_comes_without_a_lost_packet_and_goes_for_good(team: Team) -> None:
    stream = stream_datagrams(team.pids["anna-mac"], team.pids["web1"], team.addresses["web1"], [443], 0.02)
    with team.open_connection("carl-pc") as carl:
        with team.site.losing_no_packet(*NODES), stream as tally:
            for name in ("bob-phone", "bob-mac"):
                team.add(name)
        assert tally.arrived[443] == tally.sent
        assert team.scan("bob-phone") == team.scan("bob-mac") == ONLY_WEB
        assert "web1" in team.run(pages.PHONES.find("wesher-owner access --from"))
        team.run(pages.PHONES.find("wesher-owner guest config"))
        old = team.read()
        revoke, remove = pages.PHONES.find("wesher-owner revoke bob-phone").splitlines()
        with team.open_connection("bob-phone") as phone, team.open_connection("bob-mac") as mac:
            team.run(f"{revoke} --yes")
            assert (phone(), mac()) == (False, True)
            team.run(f"{remove} --yes")
            assert (mac(), carl()) == (False, True)
    team.assert_settled()
    _assert_that_checkout_fails(team, old, "bob-phone", "bob-mac")


def _assert_that_checkout_fails(team: Team, old: str, *removed: str) -> None:
    """The attempt comes from a computer that remembers nothing, like CI's."""
    team.site.laptop.write("/run/ci/mesh.toml", old)
    done = team.attempt("cd /run/ci; export HOME=$(mktemp -d); wesher-owner trust --yes; wesher-owner apply --yes")
    assert (done.status, any(name in done.out.partition("error: ")[2] for name in removed)) == (1, True)
    peers = team.site.servers["hub1"].run("wg", "show", LINK, "peers").out
    for name in removed:
        assert (tomllib.loads(old)[name]["public-key"] in peers, team.scan(name)) == (False, set())


def test_a_guest_on_a_branch_works_again_once_that_is_merged(team: Team) -> None:
    main = team.read()
    team.run(pages.PHONES.find("wesher-owner guest add bob-pad").strip().replace("~/", "/run/") + " --yes")
    branch = team.read()
    team.run("wesher-owner apply --yes")
    team.connect("bob-pad", team.site.laptop.run_ok("cat", "/run/bob-pad.conf"))
    team.run("rm /run/bob-pad.conf")
    for text, reached in ((main, set()), (branch, ONLY_WEB)):
        team.check_out(text)
        team.run("wesher-owner apply --yes")
        until(partial(_reaches_exactly, team, "bob-pad", reached), 30, "the file is in force")

    team.check_out(main)
    team.run("wesher-owner apply --yes; wesher-owner revoke bob-pad --yes")
    _assert_that_checkout_fails(team, branch, "bob-pad")


def test_a_guest_expires_by_itself_and_returns_when_it_is_given_more_time(team: Team) -> None:
    adding = pages.PHONES.find("wesher-owner guest add bob-loaner").strip()
    team.run(f"{adding} --yes --output /run/loaner.conf")
    team.connect("bob-loaner", team.site.laptop.run_ok("sh", "-ec", "cat /run/loaner.conf; rm /run/loaner.conf"))
    for_a_week = team.read()

    soon = datetime.now(UTC) + timedelta(seconds=bound(5))
    with team.open_connection("bob-loaner") as carries_data:
        team.check_out(re.sub(r"expires = .*", f"expires = {soon:%Y-%m-%dT%H:%M:%SZ}", for_a_week))
        team.run("wesher-owner apply --yes")
        until(lambda: not carries_data(), 10, "the connection has stopped")
    assert datetime.now(UTC) > soon - timedelta(seconds=1)
    assert team.scan("bob-loaner") == set()
    assert "expired" in team.run("wesher-owner status")

    team.check_out(for_a_week)
    team.run("wesher-owner apply --yes")
    assert team.scan("bob-loaner") == ONLY_WEB
    team.run("wesher-owner remove bob-loaner --yes")


def test_a_guest_and_a_port_are_closed_although_the_agents_hang(team: Team) -> None:
    """The agents of hub1 and web1 never answer about their status, even after a restart."""
    team.add("bob-tv")
    before = team.read()
    servers = [team.site.servers[name] for name in ("hub1", "web1")]
    for server in servers:
        server.run_ok("sh", "-ec", _BREAK_AGENT, stdin=_SILENCE)
    try:
        until(partial(_reaches_exactly, team, "bob-tv", ONLY_WEB), 30, "the guest is back")
        team.run("wesher-owner revoke bob-tv --yes")
        assert team.scan("bob-tv") == set()

        team.check_out(before.replace(', "carl-*:443"', ""))  # with the section of the revoked guest
        assert team.attempt("wesher-owner apply --yes").status == 1
        assert (team.scan("carl-pc"), team.scan("anna-mac")) == ({("nas", 445)}, OPEN["anna-mac"])
    finally:
        for server in servers:
            server.run_ok("sh", "-ec", _MEND_AGENT)
    team.check_out(re.sub(r"\[bob-tv\]\n(\S.*\n)+", "", before))
    team.site.await_mesh(*NODES)
    team.run("wesher-owner apply --yes")
    team.assert_settled()


def test_a_guest_is_revoked_while_its_hub_is_off(team: Team) -> None:
    """The other nodes shut it out at once, so the hub can't let it back in to them when it returns."""
    team.add("bob-watch")
    assert team.scan("bob-watch") == ONLY_WEB

    team.site.lan.lan.ip("link set hub1 down")
    done = team.attempt("wesher-owner revoke bob-watch --yes")
    assert (done.status, "because hub1 has not confirmed" in done.out) == (1, True)

    team.reboot("hub1")
    team.add_host("website", WEBSITE, "hub1")
    until(partial(_reaches_exactly, team, "anna-mac", OPEN["anna-mac"]), 60, "the other guests are back")
    until(lambda: team.devices["bob-watch"].ping(team.addresses["hub1"]), 60, "the hub still serves the guest")
    assert team.scan("bob-watch") == set()
    assert "revocation of bob-watch" in team.attempt("wesher-owner status").out

    team.run("wesher-owner revoke bob-watch --yes")
    assert not team.devices["bob-watch"].ping(team.addresses["hub1"])
    team.assert_settled()


def test_an_owner_who_logs_in_as_a_guest_is_not_locked_out(team: Team) -> None:
    laptop, before = team.site.laptop, team.read()
    team.check_out(before.replace('"hub1:5432"]', '"hub1:5432", "anna-pc:22"]'))
    team.run("wesher-owner guest add anna-pc --via hub1 --yes --output /etc/wireguard/anna.conf")
    team.run("WG_QUICK_USERSPACE_IMPLEMENTATION=/opt/wesher/current/bin/wireguard-go wg-quick up anna >/run/up 2>&1")
    configuration = laptop.run_ok("cat", "/root/.ssh/config")
    laptop.write("/root/.ssh/config", f"Host web1\nHostname {team.addresses['web1']}\n{configuration}")
    good = team.read()
    try:
        for text in (
            good.replace("anna-pc:22", "anna-pc:222"),
            good.replace("anna-pc:22", "ana-pc:22").replace('"anna-*:443", ', ""),
            re.sub(r"\[anna-pc\]\n(\S.*\n)+", "", good),
            re.sub(r'(guest-endpoint = "192.168.77.11).*', r'\1:51999"', good),
        ):
            team.check_out(text)
            assert team.attempt("wesher-owner apply --yes").status == 1
            team.run("ssh -oConnectTimeout=10 web1 true")
        team.check_out(good)
        assert team.attempt("wesher-owner revoke anna-pc --yes").status == 1
        team.run("wesher-owner apply --yes")
    finally:
        team.run("wg-quick down anna")
        laptop.write("/root/.ssh/config", configuration)
    team.run("wesher-owner revoke anna-pc --yes")
    team.check_out(before)
    team.run("wesher-owner apply --yes")
    team.assert_settled()


@pytest.mark.parametrize(("node", "path"), [("web1", "/etc/default/wesher"), ("hub1", FILE)])
def test_a_killed_guest_add_can_be_run_again(team: Team, node: str, path: str) -> None:
    name, laptop = f"carl-{node}", team.site.laptop
    add = f"wesher-owner guest add {name} --via hub1 --yes --output /run/{name}.conf"
    laptop.run_ok("systemd-run", f"--unit={name}", "--uid=root", "--working-directory=/root", *add.split())
    team.site.servers[node].run_ok("sh", "-c", f"until grep -q {name} {path}; do sleep 0.02; done")
    laptop.run_ok("systemctl", "kill", "--signal=KILL", name)
    team.add(name)
    assert team.scan(name) == ONLY_WEB
    team.assert_settled()
    team.run(f"wesher-owner remove {name} --yes")


def test_200_guests_come_and_go_with_a_commit(team: Team) -> None:
    before, net = team.read(), ip_network(team.read_section("hub1")["guest-net"])
    used = before + team.site.servers["hub1"].run("cat", "/etc/default/wesher.retired-guests").out
    free = (address for address in [*net.hosts()][1:] if str(address) not in used)
    keys = {f"carl-{number}": PrivateKey.generate() for number in range(200)}
    sections = (
        f'[{name}]\nguest-of = "hub1"\npublic-key = "{encode_key(bytes(key.public_key))}"\n'
        f'address = "{next(free)}"\nnames = true\n'
        for name, key in keys.items()
    )
    team.check_out("\n".join([before, *sections]))
    team.run("wesher-owner apply --yes")
    for name in ("carl-0", "carl-199"):
        team.connect(name, _complete_configuration(team, name, encode_key(bytes(keys[name]))))
        assert (team.scan(name), look_up(team.devices[name], "db1.mesh")) == (ONLY_WEB, team.addresses["db1"])
    team.assert_settled()
    with team.open_connection("carl-199") as connection:
        team.check_out(before)
        team.run("wesher-owner apply --yes")
        assert not connection()


def _complete_configuration(team: Team, name: str, private_key: str) -> str:
    printed = re.sub(r".*PrivateKey.*\n", "", team.run(f"wesher-owner guest config {name} 2>/dev/null"))
    return printed.replace("[Interface]\n", f"[Interface]\nPrivateKey = {private_key}\n")


def _reconnect(team: Team, *names: str) -> None:
    for name in names:
        private_key = team.devices[name].run("wg", "show", "office", "private-key").stdout.strip()
        team.devices[name].run("wg-quick", "down", "office")
        team.connect(name, _complete_configuration(team, name, private_key))
        assert team.scan(name) == OPEN[name]


def test_the_guests_move_to_another_network_and_port(team: Team) -> None:
    text = team.read().replace(team.read_section("hub1")["guest-net"], "172.19.0.0/22")
    text = re.sub(r'(guest-endpoint = "192.168.77.11).*', r'\1:51900"', text)
    for number, name in enumerate(("anna-mac", "carl-pc"), 2):
        text = text.replace(f'"{team.addresses[name]}"', f'"172.19.0.{number}"')
    team.check_out(text)
    team.run("wesher-owner apply --yes")
    _reconnect(team, "anna-mac", "carl-pc")
    team.assert_settled()


@pytest.mark.covers("T-97")
def test_a_rebuilt_node_gets_its_guests_back_but_not_the_revoked_ones(team: Team) -> None:
    hub = team.site.servers["hub1"]
    team.add("bob-pc")
    old = team.read()
    with team.open_connection("bob-pc") as connection:
        team.run("wesher-owner revoke @bob --yes")
        assert not connection()
    hub.run_ok("wesher", "uninstall", "--purge")
    assert hub.run("sh", "-c", "ls -d /etc/default/wesher* /etc/wireguard/*").out == ""
    assert RUN.install(hub).status == 0
    team.run("wesher-owner add hub1 --yes")
    until(lambda: "wesher-owner apply" in hub.run("wesher", "status", "--check").out, 30, "hub1 names the fix")
    _assert_that_checkout_fails(team, old, "bob-pc")
    team.run("wesher-owner apply --yes")
    for name in ("anna-mac", "carl-pc"):
        until(partial(_reaches_exactly, team, name, OPEN[name]), 30, f"{name} is back, untouched")
    team.assert_settled()
