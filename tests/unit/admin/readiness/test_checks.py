"""`wesher check` in this process, with real files, sockets and ports, but without a start.

tests/e2e/test_check.py has the tests that need a whole machine with its users, links and networks."""

from __future__ import annotations

import json
import os
import socket
import stat
from collections.abc import Iterator
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from tests.unit.cli.fake_daemon import serving
from tests.unit.cli.fake_member import FakeMember
from tests.unit.cli.saved_state import KEY, KEY_ONLY, KEY_TEXT, save
from tests.unit.command_line import set_addresses, subprocess_run
from tests.unit.ports import find_free_port
from wesher.admin.diagnosis.host import firewall
from wesher.admin.readiness.checks import run_checks
from wesher.cli import main as cli
from wesher.common.address import lookup
from wesher.common.config.options import HELPER_OPTIONS
from wesher.common.host.addresses import InterfaceAddress
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.service.systemd import Service
from wesher.common.wording.faults import Fault
from wesher.launcher import plan


def read_tree(directory: Path) -> dict[str, tuple[int, bytes]]:
    """Return each file with its time of change and its content."""
    tree = {}
    for path in directory.rglob("*"):
        info = path.lstat()
        content = path.read_bytes() if stat.S_ISREG(info.st_mode) else b""
        tree[str(path)] = (info.st_mtime_ns, content)
    return tree


# --- the command


def test_check_has_the_options_of_the_agent_and_of_the_helper() -> None:
    """So it can also check a separate helper. Only --json and --unit are its own options."""
    options = {name: {option.name for option in cli.cli.commands[name].params} for name in ("agent", "check")}
    helpers = {option.name.replace("-", "_") for option in HELPER_OPTIONS}
    assert options["check"] == options["agent"] - {"version"} | helpers | {"as_json", "unit"}


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--bind-addr", "192.0.2.1", "--bind-iface", "eth0"], "setting both bind address and bind interface"),
        (["--overlay-net", "fd00::/8", "--mtu", "1279"], "--mtu 1279 is too small for the IPv6 overlay fd00::/8"),
        (["--overlay-net", "banana"], "'banana' is not a valid network"),
        (
            ["--helper-socket", "/run/h.sock", "--wireguard", "kernel"],
            "--wireguard cannot be used with --helper-socket",
        ),
        (["--cluster-key-file", "/nonexistent", "positional"], "Got unexpected extra argument (positional)"),
    ],
)
def test_wrong_usage_is_an_error_of_one_line_with_status_2(run, arguments, error):
    """The daemon does the same."""
    code, out, err = run(*arguments)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert err.startswith("wesher: error: ")
    assert error in err


def test_each_line_has_a_level_a_subject_and_a_text(run, directory, helper):
    """A name can have control characters, but the terminal must not get them."""
    code, out, _ = run("--helper-socket", f"{directory}/helper.sock", "--join", "no such\x1b[2J\n\u202e")
    assert all(" " <= character <= "~" or character == "\n" for character in out)
    assert {line.split()[0] for line in out.splitlines()} <= {"ok", "warning", "error"}
    assert [line for line in out.splitlines() if line.startswith("warning  join")] != []
    assert code == (4 if "\nerror" in out else 0)


@pytest.mark.full
def test_a_cluster_key_on_the_command_line_is_not_shown(directory):
    """The output only says that there is one. The process hides it from other users, as the daemon does."""
    private = ("--state-dir", f"{directory}/state", "--runtime-dir", f"{directory}/run")
    for arguments, env in ((("--cluster-key", KEY_TEXT), {}), ((), {"WESHER_CLUSTER_KEY": KEY_TEXT})):
        _, out, err = subprocess_run("check", *arguments, *private, **env)
        assert "given as an option or variable" in out
        assert KEY_TEXT not in out + err
    code, out, err = subprocess_run("check", "--cluster-key", KEY_TEXT[:8])
    assert (code, out) == (2, "")
    assert KEY_TEXT[:8] not in err


def test_a_check_neither_makes_nor_changes_files(run, directory, helper):
    """It does not make missing directories either."""
    before = read_tree(directory)
    run("--init")
    run("--helper-socket", f"{directory}/helper.sock")
    assert read_tree(directory) == before
    save(directory, b"rubbish")
    before = read_tree(directory)
    run()
    run("--init")
    assert read_tree(directory) == before


def test_a_suspicious_variable_is_a_warning(get_findings):
    """The warning is on stdout, like all others."""
    assert get_findings("environment", env={"WESHER_JION": "a", "WESHER_INIT": "1"}) == [
        ("warning", "unknown environment variables are ignored: WESHER_JION"),
        ("warning", "WESHER_INIT is set, so every start creates a new mesh; unset it after the first start"),
    ]
    assert get_findings("environment") == []


# --- gossip


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "0.0.0.0 is bound, 192.168.1.10 is advertised (the best address is on eth0)"),
        (["--join", "127.0.0.1"], "0.0.0.0 is bound, 192.168.1.10 is advertised (the best address is on eth0)"),
        (["--bind-addr", "127.0.0.1"], "127.0.0.1 is bound, 127.0.0.1 is advertised (from --bind-addr)"),
        (["--bind-iface", "eth0"], "192.168.1.10 is bound, 192.168.1.10 is advertised (the first address of eth0)"),
        (["--advertise-addr", "192.0.2.7"], "0.0.0.0 is bound, 192.0.2.7 is advertised (from --advertise-addr)"),
    ],
)
def test_the_bound_and_the_announced_address_are_shown_with_the_reason(get_findings, arguments, text):
    """The two addresses may differ."""
    assert get_findings("address", *arguments) == [("ok", text)]


def test_the_announced_address_is_the_one_that_leads_to_the_contacts(get_findings, monkeypatch):
    """Without contacts, it is the address of the default route. A start chooses it in the same way."""
    here, there = IPv4Address("192.168.1.10"), IPv4Address("10.1.0.10")
    set_addresses(monkeypatch, InterfaceAddress("eth0", here, 24), InterfaceAddress("eth1", there, 24))
    monkeypatch.setattr(plan, "find_default_route_sources", lambda: [here])
    text = "0.0.0.0 is bound, 192.168.1.10 is advertised (the best address is on eth0)"
    assert get_findings("address") == [("ok", text)]
    monkeypatch.setattr(lookup, "find_source_address", lambda _: there)
    text = "0.0.0.0 is bound, 10.1.0.10 is advertised (the route to the other nodes uses it)"
    assert get_findings("address", "--join", "127.0.0.1") == [("ok", text)]


@pytest.mark.parametrize("option", ["--bind-iface=eth0", "--advertise-addr=192.168.1.10"])
def test_a_contact_with_the_address_of_this_node_is_skipped(get_findings, option):
    """The node has this address from an option. One list of contacts may serve all nodes."""
    text = "192.168.1.10 is this node itself, and is skipped"
    assert get_findings("join", option, "--join", "192.168.1.10") == [("ok", text)]


def test_a_missing_address_is_only_one_error(get_findings):
    """Checks that need the address are skipped."""
    text = "interface none0 does not exist or has no address; choose another --bind-iface"
    assert get_findings("address", "--bind-iface", "none0") == [("error", text)]
    assert get_findings("gossip port", "--bind-iface", "none0") == []


def test_only_the_running_daemon_knows_the_announced_address(get_findings, directory):
    """It may have learned the address from the members, as a server in a cloud does."""
    (directory / "run").mkdir()
    with serving(directory / "run", {}):
        text = "0.0.0.0 is bound; `sudo wesher status` shows the advertised address"
        assert get_findings("address") == [("ok", text)]


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_a_port_in_use_is_an_error_unless_wesher_runs(get_findings, directory, kind):
    """The running wesher may use this port itself. Its control socket shows that it runs."""
    with socket.socket(type=kind) as other_program:
        other_program.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            other_program.listen()
        port = other_program.getsockname()[1]
        options = ("--bind-addr", "127.0.0.1", "--cluster-port", str(port))
        fault = Fault.CLUSTER_PORT_TAKEN(address="127.0.0.1", port=port, error="Address already in use")
        assert get_findings("gossip port", *options) == [("error", str(fault))]
        (directory / "run").mkdir()
        with serving(directory / "run", {}):
            assert get_findings("gossip port", *options) == [("ok", "in use, probably by the running wesher")]
            ((level, text),) = get_findings("daemon", *options)
            assert (level, text.partition(" (")[0]) == ("ok", "wesher is running on interface wgoverlay")
    assert get_findings("gossip port", *options) == [("ok", f"{port} is free, UDP and TCP")]
    assert get_findings("daemon", *options) == [("ok", "wesher is not running on interface wgoverlay")]


@pytest.mark.parametrize(("stored", "expected"), [(0, "error"), (2, "ok")])
def test_a_port_that_systemd_keeps_during_a_restart_is_no_error(get_findings, monkeypatch, stored, expected):
    service = Service([], {}, {"Id": "own.service", "NeedDaemonReload": False, "NFileDescriptorStore": stored}, None)
    monkeypatch.setattr("wesher.cli.troubleshooting.check.run_checks", lambda options, _: run_checks(options, service))
    with socket.create_server(("127.0.0.1", 0)) as kept:
        options = ("--bind-addr", "127.0.0.1", "--cluster-port", str(kept.getsockname()[1]))
        assert [level for level, _ in get_findings("gossip port", *options)] == [expected]


def test_each_contact_is_resolved_and_tried(get_findings):
    """A closed port or an unknown name is only a warning, because the contact may start later."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        text = f"127.0.0.1 responds at 127.0.0.1:{port} over TCP; testing UDP needs the cluster key"
        assert get_findings("join", "--join", f"127.0.0.1:{port}") == [("ok", text)]
    warnings = get_findings("join", "--join", f"127.0.0.1:{port},a..b")
    assert [level for level, _ in warnings] == ["warning", "warning"]
    assert warnings[0][1].startswith(f"127.0.0.1: nothing is listening on 127.0.0.1:{port}, or a firewall ")
    assert warnings[1][1].startswith("a..b: ")


@pytest.fixture
def own_options(directory: Path) -> Iterator[tuple[str, ...]]:
    """Return the options of a node at 127.0.0.1 with a saved key. Its gossip port is free, and its WireGuard port does
    not answer."""
    save(directory, KEY_ONLY)
    with socket.socket(type=socket.SOCK_DGRAM) as tunnels:
        tunnels.bind(("127.0.0.1", 0))
        gossip_port, wireguard_port = str(find_free_port()), str(tunnels.getsockname()[1])
        yield ("--bind-addr", "127.0.0.1", "--cluster-port", gossip_port, "--wireguard-port", wireguard_port)


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "level", "text"),
    [
        ({}, "ok", "responds at 127.0.0.1:{port} over TCP and UDP, and can reach this node in return"),
        ({"uses_reply_address": False}, "ok", "responds at 127.0.0.1:{port} over TCP and UDP"),
        (
            {"udp": False},
            "warning",
            "127.0.0.1:{port} responds over TCP but not over UDP; either end may be dropping",
        ),
        (
            {"tcp": False},
            "warning",
            "127.0.0.1:{port} responds over UDP but not over TCP; on 127.0.0.1, open TCP port {port}",
        ),
        (
            {"reaches_reply_address": False},
            "warning",
            "but its own requests are not reaching this host; open TCP ",
        ),
    ],
)
def test_the_kind_of_packets_that_are_lost_between_two_nodes_is_named(get_findings, own_options, settings, level, text):
    """With the cluster key, the check can test a TCP stream, a datagram to the member, and a datagram from the
    member."""
    with FakeMember(KEY, **settings) as member:
        ((found_level, found_text),) = get_findings("join", *own_options, "--join", f"127.0.0.1:{member.port}")
    assert (found_level, text.format(port=member.port, own_options=own_options[3]) in found_text) == (level, True), (
        found_text
    )
    assert found_text.startswith("127.0.0.1")


NFT = "sudo nft insert rule inet filter input"
NOT_SAVED = "  # until the next boot, unless you add them to /etc/nftables.conf"


def make_nft(*chains: tuple[str, str, str]) -> str:
    """Return a script in place of nft(8). It lists chains that filter packets for this host."""
    found = [{"chain": dict(zip(("family", "table", "name"), chain, strict=True), hook="input")} for chain in chains]
    return f"#!/bin/sh\necho '{json.dumps({'nftables': [{'metainfo': {}}, *found]})}'\n"


@pytest.mark.parametrize(
    ("files", "address", "commands"),
    [
        ({}, "192.0.2.7", ""),
        ({"nft": make_nft(), "nftables.service": ""}, "192.0.2.7", ""),
        ({"nft": make_nft(("ip", "wesher", "input"), ("ip6", "fw", "in"))}, "192.0.2.7", ""),
        ({"iptables": "", "nftables.service": ""}, "192.0.2.7", ""),
        (
            {"iptables": "", "ufw.conf": "ENABLED=no"},
            "192.0.2.7",
            "sudo iptables -I INPUT -p tcp --dport 7000 -j ACCEPT && "
            "sudo iptables -I INPUT -p udp -m multiport --dports 7000,51000 -j ACCEPT",
        ),
        (
            {"iptables": ""},
            "2001:db8::7",
            "sudo ip6tables -I INPUT -p tcp --dport 7000 -j ACCEPT && "
            "sudo ip6tables -I INPUT -p udp -m multiport --dports 7000,51000 -j ACCEPT",
        ),
        (
            {"iptables": "", "nft": make_nft(("inet", "filter", "input"))},
            "192.0.2.7",
            f"{NFT} tcp dport 7000 accept && {NFT} udp dport {{ 7000, 51000 }} accept{NOT_SAVED}",
        ),
        (
            {"iptables": "", "nft": make_nft(("ip", "fw", "in"), ("ip6", "fw", "in"), ("ip", "filter", "INPUT"))},
            "192.0.2.7",
            "sudo nft insert rule ip fw in tcp dport 7000 accept && "
            "sudo nft insert rule ip fw in udp dport { 7000, 51000 } accept" + NOT_SAVED,
        ),
        (
            {"iptables": "", "nftables.service": "", "ufw.conf": "# on\nENABLED=yes\n"},
            "192.0.2.7",
            "sudo ufw allow 7000 && sudo ufw allow 51000/udp",
        ),
        (
            {"ufw.conf": "ENABLED=yes", "firewalld.service": ""},
            "192.0.2.7",
            "sudo firewall-cmd --permanent --add-port=7000/tcp --add-port=7000/udp --add-port=51000/udp && "
            "sudo firewall-cmd --reload",
        ),
    ],
)
def test_the_ports_come_with_the_commands_for_the_firewall_of_the_host(
    get_findings, tmp_path, monkeypatch, files, address, commands
):
    """The rules of nftables and of iptables can exist at the same time. A user without privileges cannot see them. A
    command for a chain that doesn't exist would only fail."""
    monkeypatch.setattr(firewall, "_FIREWALLD", f"{tmp_path}/firewalld.service")
    monkeypatch.setattr(firewall, "_UFW", f"{tmp_path}/ufw.conf")
    monkeypatch.setattr(firewall, "_ENABLED_NFTABLES", f"{tmp_path}/nft*.service")
    monkeypatch.setitem(BASE_ENVIRONMENT, "PATH", str(tmp_path))
    for name, content in files.items():
        (tmp_path / name).write_text(content)
        (tmp_path / name).chmod(0o755)
    options = ("--cluster-port", "7000", "--wireguard-port", "51000", "--advertise-addr", address)
    ((level, text),) = get_findings("ports", *options)
    assert (level, text.partition(", run: ")[2]) == ("ok", commands)
    assert "TCP 7000, UDP 7000 and UDP 51000 in any security group" in text


def test_a_warning_about_lost_packets_has_the_same_commands(get_findings, own_options):
    """The member answers, but its packets to this node's gossip port do not arrive."""
    ((_, advice),) = get_findings("ports", *own_options)
    commands = advice.partition("for this one, ")[2]
    with FakeMember(KEY, reaches_reply_address=False) as member:
        ((level, text),) = get_findings("join", *own_options, "--join", f"127.0.0.1:{member.port}")
    assert level == "warning"
    assert own_options[3] in commands
    assert text.endswith(f"; {commands}")


def test_the_overlay_address_is_the_one_that_was_given(get_findings):
    found = get_findings("overlay", "--overlay-net", "10.77.0.0/16", "--static-addresses", "--address", "10.77.0.5")
    assert found[0] == ("ok", "node-a is 10.77.0.5 in 10.77.0.0/16")


def test_a_contact_with_another_cluster_key_is_named(get_findings, own_options):
    """Otherwise the user could suspect a firewall that lets everything through."""
    with FakeMember(KEY[::-1]) as member:
        ((level, text),) = get_findings("join", *own_options, "--join", f"127.0.0.1:{member.port}")
    assert level == "warning"
    assert text.startswith(f"127.0.0.1: 127.0.0.1:{member.port} is using a different cluster key; ")


def test_a_closed_wireguard_port_is_named(get_findings, own_options):
    """The other host reports a closed port by ICMP. An open port is silent, because WireGuard answers no stranger."""
    port = str(find_free_port())
    with FakeMember(KEY) as member:
        ((level, text),) = get_findings(
            "join", *own_options, "--join", f"127.0.0.1:{member.port}", "--wireguard-port", port
        )
    assert level == "warning"
    assert str(Fault.WIREGUARD_CLOSED(name="127.0.0.1", wireguard_port=port)) in text


@pytest.mark.full
@pytest.mark.parametrize(
    ("max_datagram_bytes", "mtu", "fitting_mtu"),
    [
        (65536, 1420, None),
        (1480 - 28, 1420, None),
        (1479 - 28, 1420, 1419),
        (1280 - 28, 1420, 1220),
        (1480 - 28, 1421, 1420),
    ],
)
def test_a_path_that_drops_large_packets_is_named(get_findings, own_options, max_datagram_bytes, mtu, fitting_mtu):
    """No router reports this, so the check tries several sizes. The text has the largest size that arrived."""
    with FakeMember(KEY, max_datagram_bytes=max_datagram_bytes) as member:
        ((level, text),) = get_findings(
            "path mtu", *own_options, "--join", f"127.0.0.1:{member.port}", "--mtu", str(mtu)
        )
    if fitting_mtu is None:
        assert (level, text) == ("ok", f"packets of {mtu + 60} bytes arrive, the largest with --mtu {mtu}")
    else:
        assert level == "warning"
        assert f"is too small for tunnels with --mtu {mtu}" in text
        assert text.endswith(f"; on both nodes, restart wesher with --mtu {fitting_mtu}")


@pytest.mark.full
@pytest.mark.parametrize("has_tcp", [True, False], ids=["only TCP answers", "nothing answers"])
def test_the_path_mtu_is_not_called_fine_if_no_packet_has_arrived(get_findings, own_options, has_tcp):
    with FakeMember(KEY, tcp=has_tcp, udp=False) as member:
        assert get_findings("path mtu", *own_options, "--join", f"127.0.0.1:{member.port}") == []


def test_a_contact_with_the_advertised_address_is_skipped(get_findings):
    """One list of contacts may serve all nodes."""
    text = "192.0.2.7 is this node itself, and is skipped"
    assert get_findings("join", "--join", "192.0.2.7", "--advertise-addr", "192.0.2.7") == [("ok", text)]


# --- the sandbox


def test_the_sandbox_is_checked_but_not_entered(get_findings, monkeypatch):
    """The text names the parts that this kernel lacks. Without landlock, a start with `strict` would fail."""
    ((level, text),) = get_findings("sandbox", "--sandbox", "available")
    assert (level, text.startswith("available, ")) == ("ok", True)
    assert get_findings("sandbox", "--sandbox", "off") == [
        ("warning", "off: neither seccomp nor landlock will restrict the processes")
    ]
    monkeypatch.setattr("wesher.launcher.sandbox.landlock.get_abi_version", lambda: 0)
    ((level, text),) = get_findings("sandbox", "--sandbox", "strict")
    assert (level, text.startswith("this kernel has no landlock")) == ("error", True)
    ((level, text),) = get_findings("sandbox", "--sandbox", "available")
    assert (level, text.endswith("landlock")) == ("ok", True)
    monkeypatch.setattr("wesher.launcher.sandbox.landlock.get_abi_version", lambda: 2)
    ((level, text),) = get_findings("sandbox", "--sandbox", "strict")
    assert (level, text.endswith("landlock for truncate(2) (Linux 6.2), landlock for TCP (Linux 6.7)")) == ("ok", True)


# --- the helper's socket


def test_the_socket_of_a_helper_is_checked_without_a_connection(get_findings, directory, helper):
    """The helper waits for an agent. It would take this connection for the agent, and stop waiting."""
    path = f"{directory}/helper.sock"
    ((level, text),) = get_findings("helper socket", "--helper-socket", path)
    assert (level, f"may connect to {path}; whether a helper answers" in text) == ("ok", True)
    with pytest.raises(BlockingIOError):
        helper.accept()


def test_a_socket_of_a_helper_that_the_agent_cannot_use_is_an_error(get_findings, directory, helper):
    """It may be missing, be no socket, or refuse the agent's user."""
    missing = f"no helper answers on {directory}/none: No such file or directory; start wesher-privhelper"
    ((level, text),) = get_findings("helper socket", "--helper-socket", f"{directory}/none")
    assert (level, text.partition(", or correct")[0]) == ("error", missing)
    ((level, text),) = get_findings("helper socket", "--helper-socket", f"{directory}/hosts")
    assert (level, text.partition(";")[0]) == ("error", f"{directory}/hosts is not a socket")
    os.chmod(directory / "helper.sock", 0o400)
    ((level, text),) = get_findings("helper socket", "--helper-socket", f"{directory}/helper.sock")
    assert (level, f"may not connect to {directory}/helper.sock" in text) == ("error", True)
    os.chmod(directory / "helper.sock", 0o666)
    (directory / "closed").mkdir(0o600)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        os.chmod(directory / "closed", 0o700)
        listener.bind(f"{directory}/closed/helper.sock")
        if os.geteuid() == 0:
            ((level, text),) = get_findings("helper socket", "--helper-socket", f"{directory}/closed/helper.sock")
            assert (level, f"no permission for {directory}/closed" in text) == ("error", True)


def test_the_options_of_a_separate_helper_are_not_checked(run, directory, helper):
    """The user gives them to the helper, and not to this command."""
    _, out, _ = run("--json", "--helper-socket", f"{directory}/helper.sock")
    subjects = {finding["what"] for finding in json.loads(out)["findings"]}
    assert subjects & {"wireguard", "wireguard port", "interface", "overlay", "hosts file", "privilege"} == set()
    _, out, _ = run("--json")
    subjects = {finding["what"] for finding in json.loads(out)["findings"]}
    assert subjects >= {"wireguard", "wireguard port", "interface", "overlay", "hosts file", "privilege"}
    assert "helper socket" not in subjects
