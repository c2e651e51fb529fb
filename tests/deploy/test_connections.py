"""The record of connections under real systemd, with wesher-owner on a laptop.

The first tests share one mesh, and run in order. db1 has rules, hub1 serves Bob's phone, web1 has no rules, and old1
runs the earlier release.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import connect, main_pid, start_pair, status
from tests.deploy.releases import EARLIER, NOW, RUN, Layers, Way
from tests.deploy.test_owner import open_sites
from tests.deploy.test_team import Team
from tests.lab import bound, pages, until
from tests.lab.datagrams import open_socket
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

UNIT: Final = "wesher-connections"
DIRECTORY: Final = "/var/lib/wesher.connections"
NODES: Final = ("hub1", "db1", "web1", "old1")
RULES: Final = """
["@bob"]
members = ["bob-*"]

["hub*"]
allow = ["@bob:443"]

["db*"]
allow = ["web*:5432", "@bob:443", "old1:8080"]

["old*"]
allow = ["web*:5432"]
"""


@pytest.fixture(scope="module")
def team(factory: MachineFactory, upgrade_releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Team]:
    with open_sites(factory, upgrade_releases, layers) as make_site:
        site = make_site(NODES[:-1], NODES[-1:])
        assert RUN.install(site.servers["old1"], EARLIER).status == 0
        site.start_mesh(*NODES)
        team = Team(site)
        for name, server in site.servers.items():
            team.pids[name] = server.pid
            team.addresses[name] = status(server)["node"]["overlay_addr"]
        team.run(f"wesher-owner init --yes {' '.join(NODES)}")
        team.check_out(team.read() + RULES)
        team.run("wesher-owner apply --yes")
        team.add("bob-phone", "--exit --endpoint 192.168.77.11 --open web1")
        yield team


def connects(team: Team, source: str, node: str, port: int) -> bool:
    """Send one datagram, and return whether it arrives."""
    with open_socket(team.pids[node]) as receiver, open_socket(team.pids[source]) as sender:
        receiver.bind(("", port))
        receiver.settimeout(bound(0.3))
        sender.sendto(b"x", (team.addresses[node], port))
        with suppress(TimeoutError):
            return bool(receiver.recv(1))
    return False


def read_output(team: Team, command: str) -> str:
    """Like `Team.run`, without the lines that show progress."""
    return team.run(f"{command.strip()} 2>/dev/null")


def ask(team: Team, options: str, since: str) -> Any:
    return json.loads(read_output(team, f"wesher-owner connections --json --since {since} {options}"))


def summarize(answer: Any) -> set[tuple[str, int, bool, int]]:
    return {(entry["source"], entry["port"], entry["admitted"], entry["count"]) for entry in answer["connections"]}


def list_gaps(answer: Any) -> set[tuple[str, str]]:
    return {(gap["node"], gap["reason"]) for gap in answer["gaps"]}


def begin(team: Team) -> str:
    """Return a time for --since that leaves out all that has happened so far."""
    team.run("wesher-owner connections >/dev/null")
    time.sleep(2)  # times are in whole seconds
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def boot_again(team: Team, name: str, *, is_orderly: bool) -> None:
    site = team.site
    server = site.servers[name]
    site.lan.lan.ip(f"link del {name}")
    if is_orderly:
        server.shut_down()
    server.kill()

    assert site.boot is not None
    server = site.servers[name] = site.boot(name, 11 + NODES.index(name), (server.written_files, *server.layers))
    server.run_ok("systemctl", "start", "ssh")
    team.pids[name] = server.pid
    site.await_mesh("hub1", "db1", "web1")


def test_the_guide(team: Team) -> None:
    db1 = team.site.servers["db1"]
    since = begin(team)
    with open_socket(team.pids["db1"], kind=socket.SOCK_STREAM) as listener:
        listener.bind(("", 5432))
        listener.listen()
        with open_socket(team.pids["web1"], kind=socket.SOCK_STREAM) as client:
            client.connect((team.addresses["db1"], 5432))
            team.run(pages.CONNECTIONS.find("wesher-owner report"))
    usage = team.run("sed -n '/id=.usage/,/<.section/p' mesh.html")
    rule_rows = [row for row in usage.split("<tr>") if "web*:5432" in row]
    assert {"db1" in row: "in use now" in row for row in rule_rows} == {True: True, False: False}, "old1 has it too"

    probes = [("bob-phone", "db1", 5432), ("bob-phone", "db1", 443), ("bob-phone", "hub1", 443), ("web1", "db1", 22)]
    assert [connects(team, *probe) for probe in probes] == [False, True, True, False]
    team.add_host("website", "93.184.215.14", "hub1")
    assert connects(team, "bob-phone", "website", 443)

    rows = [
        line.split() for line in read_output(team, pages.CONNECTIONS.find("wesher-owner connections --to")).splitlines()
    ]
    address = team.addresses["db1"]
    assert [[*row[:5], row[-1]] for row in rows[1:3]] == [
        ["db1", "web1", f"{address}:5432/tcp", "admitted", "1", "web*:5432"],
        ["db1", "bob-phone", f"{address}:5432/udp", "refused", "1", "-"],
    ]
    answer = json.loads(read_output(team, pages.CONNECTIONS.find("wesher-owner connections --from")))
    seen = {(entry["node"], entry["port"], entry["admitted"]) for entry in answer["connections"]}
    assert seen == {("db1", 5432, False), ("db1", 443, True), ("hub1", 443, True)}
    device = f"192.168.77.{100 + team.devices['bob-phone'].number}"
    assert {(visit["source"], visit["endpoint"]) for visit in answer["visits"]} == {("bob-phone", device)}
    assert list_gaps(ask(team, "", since)) == {("web1", "unfiltered"), ("old1", "unrouted"), ("hub1", "exit")}
    assert "No such connection was made" in team.run(f"wesher-owner connections --from hub1 --to db1 --since {since}")

    commands = pages.CONNECTIONS.find("sudo wesher connections").replace("10.70.0.12", team.addresses["bob-phone"])
    shown = db1.run_ok("sh", "-ec", commands.replace("sudo ", ""))
    assert ("web*:5432" in shown, shown.splitlines()[-1]) == (True, "bob-phone (guest)")
    lines = db1.run_ok("sh", "-ec", pages.CONNECTIONS.find("sudo journalctl").replace("sudo ", "")).splitlines()
    assert {json.loads(line).get("port") for line in lines if line.startswith("{")} >= {22, 443, 5432}
    assert "93.184.215.14" not in team.site.servers["hub1"].run_ok(
        "sh", "-c", f"journalctl -u {UNIT}; cat {DIRECTORY}/*"
    )

    with open_socket(team.pids["web1"], kind=socket.SOCK_STREAM) as client:
        client.settimeout(0.5)
        assert client.connect_ex((address, 22)) != 0
    assert "db1 last refused that at" in team.attempt("wesher-owner why web1 db1:22").out
    assert "This node refused web1" in db1.run("wesher", "why", "web1").out
    team.site.await_no_complaint("hub1", "db1")


def test_the_agent_and_other_users_cannot_touch_the_record(team: Team) -> None:
    db1 = team.site.servers["db1"]
    for user in ("wesher", "nobody"):
        for words in (("ls", DIRECTORY), ("ls", "/run/wesher.connections"), ("wesher", "connections")):
            assert db1.run("setpriv", f"--reuid={user}", "--regid=wesher", "--clear-groups", *words).status in (1, 2)


def test_no_count_is_lost_to_new_rules_a_restart_a_flush_or_a_reboot(team: Team) -> None:
    db1 = team.site.servers["db1"]
    since = begin(team)
    recorder = main_pid(db1, UNIT)
    assert [connects(team, "web1", "db1", port) for port in (5432, 6379)] == [True, False]
    team.check_out(team.read().replace('["web*:5432", "@bob', '["web*:5432+6379", "@bob'))
    team.run("wesher-owner apply --yes")
    assert main_pid(db1, UNIT) == recorder
    assert connects(team, "web1", "db1", 6379)

    db1.run_ok("systemctl", "restart", "wesher")
    assert main_pid(db1, UNIT) != recorder
    db1.run_ok("nft", "flush", "ruleset")
    assert connects(team, "web1", "db1", 5432)
    boot_again(team, "db1", is_orderly=True)
    assert connects(team, "web1", "db1", 5432)

    answer = ask(team, "--to db1", since)
    counts = {(port, admitted): 0 for _, port, admitted, _ in summarize(answer)}
    for _, port, admitted, count in summarize(answer):  # the rule's text has changed in between
        counts[port, admitted] += count
    assert counts == {(5432, True): 3, (6379, False): 1, (6379, True): 1}
    assert (answer["complete"], answer["gaps"]) == (True, [])


def test_a_power_cut_leaves_a_gap_and_what_was_written_before(team: Team) -> None:
    since = begin(team)
    assert not connects(team, "hub1", "db1", 25)
    until(lambda: '"port":25' in team.site.servers["db1"].run_ok("sh", "-c", f"cat {DIRECTORY}/*.log"), 20, "written")
    boot_again(team, "db1", is_orderly=False)
    answer = ask(team, "--to db1", since)
    assert (summarize(answer), list_gaps(answer)) == ({("hub1", 25, False, 1)}, {("db1", "interrupted")})


def test_a_recorder_that_hangs_or_fails_changes_nothing_that_the_rules_admit(team: Team) -> None:
    db1 = team.site.servers["db1"]
    since = begin(team)
    db1.run_ok("kill", "-STOP", str(main_pid(db1, UNIT)))
    assert [connects(team, "web1", "db1", port) for port in (5432, 22)] == [True, False]

    drop_in = f"/etc/systemd/system/{UNIT}.service.d/fault.conf"
    db1.write(drop_in, "[Service]\nExecStart=\nExecStart=false\n")
    db1.run_ok("systemctl", "daemon-reload")
    team.check_out(team.read().replace('["web*:5432+6379", "@bob', '["web*:5432", "@bob'))
    team.check_out(team.read().replace('\n["db*"]', '\n["db*"]\nkeep-connections = "90d"'))  # which takes a restart
    team.run("wesher-owner apply --yes")
    assert [connects(team, "web1", "db1", port) for port in (5432, 6379)] == [True, False]
    assert list_gaps(ask(team, "--to db1", since)) == {("db1", "stopped")}

    # The kernel has gone on counting, so the next recorder closes the gap.
    db1.run_ok("sh", "-ec", f"rm {drop_in}; systemctl daemon-reload; systemctl restart {UNIT}")
    answer = ask(team, "--to db1", since)
    assert (("web1", 6379, False, 1) in summarize(answer), answer["gaps"]) == (True, [])


def test_an_upgraded_node_that_admits_no_guest_has_a_gap_for_them(team: Team) -> None:
    old1 = team.site.servers["old1"]

    def verdicts() -> list[bool]:
        return [connects(team, source, "old1", 5432) for source in ("web1", "hub1", "bob-phone")]

    assert verdicts() == [True, False, False]
    assert RUN.install(old1, NOW).status == 0
    since = begin(team)
    assert verdicts() == [True, False, False]
    answer = ask(team, "--to old1", since)
    assert summarize(answer) == {("web1", 5432, True, 1), ("hub1", 5432, False, 1)}
    assert list_gaps(answer) == {("old1", "unrouted")}, "it admits no guest, and so never saw bob-phone's attempt"


def test_revoked_devices_keep_their_names_in_the_record(team: Team) -> None:
    db1 = team.site.servers["db1"]
    since = begin(team)
    assert [connects(team, "bob-phone", "db1", 443), connects(team, "web1", "db1", 5432)] == [True, True]
    team.run("wesher-owner revoke --yes bob-phone web1")
    until(lambda: db1.run("ping", "-c1", "-W1", team.addresses["web1"]).status != 0, 30, "web1 is out")
    assert not connects(team, "bob-phone", "db1", 443)

    assert ("bob-phone", 443, True, 1) in summarize(ask(team, "--from bob-phone --to db1", since))
    assert summarize(ask(team, "--from web1 --to db1", since)) == {("web1", 5432, True, 1)}
    assert db1.run_ok("wesher", "whois", team.addresses["bob-phone"]).startswith("bob-phone (former guest")


# --- On one machine

OWNER: Final = Owner().option


def is_recording(machine: Machine, unit: str = UNIT) -> bool:
    return machine.run("systemctl", "is-active", unit).status == 0


def read_gaps(machine: Machine, *options: str) -> list[str]:
    return [gap["reason"] for gap in json.loads(machine.run_ok("wesher", "connections", "--json", *options))["gaps"]]


def test_the_unit_only_runs_with_rules_and_its_record_stays_until_a_purge(machine: Machine) -> None:
    machine.run_ok("wesher", "set", f"owner={OWNER}")
    start_pair(machine)
    assert (is_recording(machine), read_gaps(machine)) == (False, ["unfiltered"])
    machine.run_ok("wesher", "set", "--force", "allow=web*:5432")
    assert (is_recording(machine), read_gaps(machine)) == (True, ["start"])

    # The last rule goes, but the record still expires.
    for day in ("2001-01-01", "2200-01-01"):
        machine.run_ok("install", "-o", "wesher-priv", "/dev/null", f"{DIRECTORY}/{day}.log")
    machine.run_ok("wesher", "set", "--force", "allow=")
    until(lambda: "2001" not in machine.run_ok("ls", DIRECTORY), 10, "the old day is gone")
    assert "wesher-connections" not in machine.run_ok("nft", "list", "tables")
    assert read_gaps(machine) == ["start", "unfiltered"]

    machine.run_ok("wesher", "set", "--force", "allow=web*:5432")
    machine.run_ok("wesher", "uninstall")
    assert (is_recording(machine), "wesher" in machine.run_ok("nft", "list", "tables")) == (False, False)
    assert "2200-01-01.log" in machine.run_ok("ls", DIRECTORY)
    assert RUN.install(machine).status == 0
    machine.run_ok("wesher", "uninstall", "--purge")
    assert machine.run("test", "-e", DIRECTORY).status == 1


def test_a_second_mesh_has_a_record_of_its_own(machine: Machine) -> None:
    start_pair(machine)
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    settings = "cluster-port=7947", "wireguard-port=51822", "overlay-net=10.71.0.0/16", "hosts-suffix=lab"
    machine.run_ok("wesher", "set", "--unit", "wesher@lab", *settings, f"owner={OWNER}", "allow=web*:5432")
    machine.run_ok("systemctl", "start", "wesher@lab")
    assert (read_gaps(machine, "--unit", "wesher@lab"), read_gaps(machine)) == (["start"], ["unfiltered"])


def test_a_node_that_runs_by_hand_says_that_it_keeps_no_record(machine: Machine) -> None:
    connect(machine)
    machine.run_ok("systemctl", "stop", "wesher-wireguard-go")
    machine.run_ok("systemd-run", "--unit=by-hand", "wesher", f"--owner={OWNER}", "--allow=web*:5432")
    until(lambda: machine.run("wesher", "status").status != 3, 30, "it runs")
    assert read_gaps(machine) == ["unmanaged"]
