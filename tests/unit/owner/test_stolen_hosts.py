"""No connection goes to or through a host that is being locked out, unless the user agrees.

The real ssh reads the configurations here. tests/deploy/test_owner.py shows what a thief's sshd gets.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost
from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import Inventory, Login
from wesher.owner import process
from wesher.owner.process import Outcome, Unresponsive
from wesher.owner.remote import connection, paths
from wesher.owner.remote.connection import Connection
from wesher.owner.remote.session import open_session
from wesher.owner.remote.watchlist import DistrustedDevice

QUESTION: Final = "Connect anyway"
CONTAINER: Final = 'podman = "wesher-agent"'
CONFIGURATION: Final = """
Host thief
HostName thief.example.com
Host gate
HostName 198.51.100.1
"""


class Shape(NamedTuple):
    """How the user logs in to app1, while the stolen web1 is `root@thief`. {overlay} is web1's address in the mesh."""

    destination: str
    settings: str = ""  # of ssh, for the host `app1` unless they name another, separated by semicolons
    keys: str = ""  # the rest of its section


CERTAIN: Final = {
    "container": Shape("root@thief", keys=CONTAINER),
    "container of another user": Shape("admin@thief", keys=CONTAINER),
    "container by address": Shape("192.0.2.7", keys=CONTAINER),
    "second mesh": Shape("ssh://thief:22", keys='unit = "wesher@lab"'),
}
OPAQUE: Final = {
    "netcat": Shape("app1", "ProxyCommand ssh thief nc %h %p"),
    "wrapped ssh": Shape("app1", "ProxyCommand env ssh -W %h:%p admin@192.0.2.7"),
    "option": Shape("app1", "ProxyCommand ssh -Jthief -W %h:%p gate"),
    "socat": Shape("app1", "ProxyCommand socat - PROXY:192.0.2.7:%h:%p"),
    "IPv6 proxy": Shape("app1", "ProxyCommand nc -x [2001:db8::7]:1080 %h %p"),
    "alias in a proxy": Shape("app1", "ProxyCommand ssh hop nc %h %p; Host hop; HostName 192.0.2.7"),
    "jump behind a proxy": Shape("app1", "ProxyCommand ssh hop nc %h %p; Host hop; ProxyJump thief"),
    "proxy behind a jump": Shape("app1", "ProxyJump gate; Host gate; ProxyCommand ssh thief nc %h %p"),
    "jump with a token": Shape("app1", "ProxyJump web1.%h"),
}
DOUBTFUL: Final = {
    "another user": Shape("admin@thief"),
    "another port": Shape("ssh://thief:2222"),
    "container on another port": Shape("app1", "HostName 192.0.2.7; Port 2222", CONTAINER),
    "capitals and a dot": Shape("THIEF.example.com."),
    "alias": Shape("app1", "HostName thief.example.com"),
    "host key alias": Shape("app1", "HostKeyAlias thief.example.com"),
    "address": Shape("192.0.2.7"),
    "IPv6 address": Shape("2001:db8:0::7"),
    "mapped address": Shape("app1", "HostName ::ffff:192.0.2.7"),
    "another DNS name": Shape("www.example.com"),
    "name in the mesh": Shape("web1"),
    "name with a suffix": Shape("web1.mesh.internal"),
    "overlay address": Shape("{overlay}"),
    "same address behind a jump host": Shape("app1", "HostName 192.0.2.7; ProxyJump gate"),
    "same master": Shape("app1", "Host app1 thief; ControlPath /nonexistent/master"),
    "same fixed proxy": Shape("app1", "Host app1 thief; ProxyCommand connect i-0123"),
}
JUMPS: Final = {
    "jump": Shape("app1", "ProxyJump thief"),
    "jump with user and port": Shape("app1", "ProxyJump admin@192.0.2.7:2222"),
    "first of two jumps": Shape("app1", "ProxyJump thief,gate"),
    "last of two jumps": Shape("app1", "ProxyJump gate,thief"),
    "jump of a jump": Shape("app1", "ProxyJump gate; Host gate; ProxyJump thief"),
    "jump through the mesh": Shape("app1", "ProxyJump {overlay}"),
    "spelled-out jump": Shape("app1", "ProxyCommand ssh -A -W %h:%p thief"),
}
UNRELATED: Final = {
    "direct": Shape("app1"),
    "container elsewhere": Shape("gate", keys=CONTAINER),
    "similar name": Shape("web10"),
    "shared jump host": Shape("app1", "Host app1 thief; ProxyJump gate"),
    "shared proxy": Shape("app1", "Host app1 thief; ProxyCommand ssh -i ~/web1.pem gate nc %h %p"),
    "masters of their own": Shape("app1", "Host *; ControlPath /nonexistent/%C"),
}


def each_of(shapes: dict[str, Shape]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("shape", shapes.values(), ids=list(shapes))


@dataclass
class Site:
    desk: Desk
    configuration: Path
    db1: FakeHost
    web1: FakeHost
    app1: FakeHost

    def arrange(self, shape: Shape) -> None:
        """Give app1 this login. Every hop on the way accepts ours."""
        overlay = str(self.web1.address)
        destination = shape.destination.format(overlay=overlay)
        settings = shape.settings.format(overlay=overlay).replace("; ", "\n")
        self.configuration.write_text(f"Host app1\n{settings}\n{CONFIGURATION}")

        hosts = self.desk.network.hosts
        hosts["root@thief"] = self.web1
        hosts[destination] = hosts.pop("app1")
        for hop in ("thief", "gate", "192.0.2.7", overlay):
            hosts.setdefault(hop, FakeHost(hop, self.desk.network, self.desk.hosts_directory / hop, is_joined=False))
        self.app1.is_container = shape.keys == CONTAINER

        text = self.desk.file.read_text().replace('ssh = "web1"', 'ssh = "root@thief"')
        self.desk.file.write_text(text.replace('ssh = "app1"', f'ssh = "{destination}"\n{shape.keys}'))
        self.desk.succeed("trust")

    def run(self, words: str) -> Run:
        self.desk.network.calls.clear()
        return self.desk.run(words)

    def list_logins(self) -> list[Sequence[str]]:
        """Return every ssh command of the last run that could have used a connection."""
        return [words for words, _ in self.desk.network.calls if words[0] == "ssh" and "-G" not in words]

    def list_contacted(self) -> set[str]:
        return {words[words.index("--") + 1] for words in self.list_logins()}

    def switch_off_db1(self) -> None:
        self.db1.faults["probe"] = lambda: TIMED_OUT

    def add_guest(self, name: str, via: str, address: str) -> None:
        if "guest-net" not in self.desk.file.read_text():
            serving = f'[{via}]\nguest-net = "10.71.0.0/24"\nguest-endpoint = "203.0.113.9"'
            self.desk.file.write_text(self.desk.file.read_text().replace(f"[{via}]", serving))
        self.desk.append(f'[{name}]\nguest-of = "{via}"\npublic-key = "{encode_key(b"k" * 32)}"\naddress = "{address}"')
        self.desk.succeed("trust")
        self.desk.succeed("apply")


@pytest.fixture
def site(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> Site:
    configuration = desk.directory / "ssh_config"
    configuration.touch()

    def exchange(command: Sequence[str], *arguments: Any, **options: Any) -> Outcome:
        if "-G" in command:
            return process.exchange(["ssh", f"-F{configuration}", *command[1:]])
        return desk.network.exchange(command, *arguments, **options)

    monkeypatch.setattr(connection, "exchange", exchange)
    desk.network.addresses["thief.example.com"] = ["192.0.2.7", "2001:db8::7"]
    desk.network.addresses["www.example.com"] = ["192.0.2.7"]
    return Site(desk, configuration, *desk.own("db1", "web1", "app1"))


def was_asked(done: Run) -> bool:
    return any(QUESTION in question for question in done.asked)


@each_of(CERTAIN | OPAQUE | DOUBTFUL | JUMPS)
def test_a_login_that_may_reach_the_stolen_host_is_left_out_while_another_works(site: Site, shape: Shape) -> None:
    site.arrange(shape)
    done = site.run("revoke web1")
    assert site.list_contacted() == {"db1"}
    assert (done.status, was_asked(done)) == (0, False)
    assert site.desk.is_revoked(site.web1.key, site.db1)
    assert "app1:" in done.screen


@each_of(UNRELATED)
def test_any_other_login_is_used_without_a_question(site: Site, shape: Shape) -> None:
    site.arrange(shape)
    site.switch_off_db1()
    assert not was_asked(site.run("revoke web1"))
    assert site.desk.is_revoked(site.web1.key, site.app1)


@each_of(DOUBTFUL | JUMPS)
def test_the_only_way_to_the_others_takes_a_yes_on_the_terminal(site: Site, shape: Shape) -> None:
    site.arrange(shape)
    site.switch_off_db1()

    site.desk.has_terminal = False
    assert (site.run("revoke web1 --yes").status, site.list_contacted()) == (1, {"db1"})

    site.desk.has_terminal = True
    site.desk.refused = QUESTION
    assert (site.run("revoke web1 --yes").status, site.list_contacted()) == (1, {"db1"})

    site.desk.refused = "Sign"
    assert site.run("revoke web1 --yes").status == 0
    assert site.desk.is_revoked(site.web1.key, site.app1)


@each_of(CERTAIN | OPAQUE)
def test_a_login_that_cannot_be_made_safe_is_not_even_offered(site: Site, shape: Shape) -> None:
    site.arrange(shape)
    site.switch_off_db1()
    done = site.run("revoke web1")
    assert (done.status, done.asked, site.list_contacted()) == (1, [], {"db1"})


def test_a_node_that_cannot_take_the_revocation_is_no_way_to_the_others(site: Site) -> None:
    site.arrange(JUMPS["jump"])
    site.db1.is_joined = False
    assert was_asked(site.run("revoke web1"))
    assert site.desk.is_revoked(site.web1.key, site.app1)


@pytest.mark.parametrize("word", ["WEB1", "{key}", "@web"])
def test_the_host_is_avoided_whatever_the_node_is_called(site: Site, word: str) -> None:
    site.desk.append('["@web"]\nmembers = ["web*"]')
    site.arrange(JUMPS["jump"])
    done = site.run(f"revoke {word.format(key=encode_key(site.web1.key))}")
    assert (done.status, site.list_contacted()) == (0, {"db1"})


@pytest.mark.parametrize("jump_host", ["ci-7", "{address}"])
def test_the_nodes_of_a_revoked_token_are_no_jump_hosts(site: Site, jump_host: str) -> None:
    site.desk.succeed("invite --for 'ci-*'")
    (net,) = site.desk.key.read_record(site.db1.net).ranges.values()
    site.arrange(Shape("app1", f"ProxyJump {jump_host.format(address=net[7])}"))
    assert (site.run("revoke 'ci-*'").status, site.list_contacted()) == (0, {"db1", "root@thief"})


@pytest.mark.parametrize("jump_host", ["nas", "{address}", "192.0.2.99"])
def test_a_revoked_member_without_a_login_is_no_jump_host(site: Site, jump_host: str) -> None:
    nas = site.desk.add_member("nas")
    site.arrange(Shape("app1", f"ProxyJump {jump_host.format(address=nas.address)}; Host nas; HostName 192.0.2.99"))
    assert (site.run("revoke nas").status, site.list_contacted()) == (0, {"db1", "root@thief"})


@pytest.mark.parametrize("settings", ["ProxyJump 10.71.0.9", "ProxyJump mac", "HostName 10.71.0.9"])
def test_a_revoked_guest_gets_no_connection(site: Site, settings: str) -> None:
    site.add_guest("mac", "db1", "10.71.0.9")
    site.arrange(Shape("app1", settings))
    assert (site.run("revoke mac").status, site.list_contacted()) == (0, {"db1", "root@thief"})
    assert not site.db1.guests


def test_the_endpoint_of_a_revoked_nodes_guests_is_its_host(site: Site) -> None:
    site.add_guest("mac", "web1", "10.71.0.9")
    site.arrange(Shape("app1", "ProxyJump 203.0.113.9"))
    assert (site.run("revoke web1").status, site.list_contacted()) == (0, {"db1"})


@pytest.mark.parametrize("agrees", [True, False])
def test_the_node_of_a_revoked_guest_is_worth_asking_for_but_holds_nothing_up(site: Site, agrees: bool) -> None:
    site.add_guest("mac", "app1", "10.71.0.9")
    site.arrange(JUMPS["jump"])
    if not agrees:
        site.desk.refused = QUESTION
    done = site.run("revoke web1 mac --yes")
    assert was_asked(done)
    assert site.desk.is_revoked(site.web1.key, site.db1)
    assert [done.status == 0, not site.app1.guests, "thief" in site.list_contacted()] == [agrees] * 3


def test_after_a_yes_the_stolen_host_gets_only_keys_and_none_behind_it_may_be_unknown(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WESHER_OWNER_PROMPTS", "app1")
    habits = "ForwardAgent yes; GSSAPIDelegateCredentials yes; StrictHostKeyChecking no"
    masters = "ControlMaster auto; ControlPersist 60; ControlPath /nonexistent/%C"
    site.arrange(Shape("app1", f"ProxyJump thief,gate; Host *; {habits}; {masters}"))
    site.switch_off_db1()
    assert site.run("revoke web1").status == 0

    assert site.list_contacted() == {"db1", "thief", "gate", "app1"}
    for words, how in site.desk.network.calls:
        destination = words[words.index("--") + 1]
        if destination == "db1" or "-Oexit" in words:
            continue
        options = [word for word in words[1 : words.index("--")] if not word.startswith("-E")]
        listed = process.exchange(["ssh", f"-GF{site.configuration}", *options, destination]).output.decode()
        settings = dict(line.partition(" ")[::2] for line in listed.splitlines())
        assert (settings["stricthostkeychecking"], settings["forwardagent"]) == ("true", "no")
        assert not settings["controlpath"].startswith("/nonexistent/")
        if destination == "thief":
            assert settings["preferredauthentications"] == "publickey"
            assert settings.get("gssapidelegatecredentials", "no") == "no"
            assert not how.get("shows_errors")


def test_a_login_that_may_end_at_the_stolen_host_gets_no_other_hosts_sudo_password(site: Site) -> None:
    site.arrange(DOUBTFUL["another user"])
    for host in (site.db1, site.app1):
        host.root = 13
        host.password = "shared"
    site.desk.passwords = ["shared", ""]
    site.desk.succeed("run db1,app1 version")

    site.db1.is_joined = False
    site.app1.received.clear()
    site.desk.passwords = ["shared", ""]
    assert was_asked(site.run("revoke web1"))
    assert site.app1.received
    assert b"shared" not in b"".join(site.app1.received)


@pytest.mark.parametrize("agrees", [True, False])
def test_replacing_the_owner_asks_before_it_passes_through_a_node_that_it_locks_out(site: Site, agrees: bool) -> None:
    site.arrange(JUMPS["jump"])
    owners = site.db1.owners
    if not agrees:
        site.desk.refused = QUESTION
    done = site.run("owners replace db1 app1 --yes")
    assert was_asked(done)
    assert [done.status == 0, site.db1.owners != owners, "thief" in site.list_contacted()] == [agrees] * 3


def test_remove_still_logs_in_to_its_target_and_through_it(site: Site) -> None:
    site.arrange(JUMPS["jump"])
    site.switch_off_db1()
    assert not was_asked(site.run("remove web1"))
    assert (site.desk.is_revoked(site.web1.key, site.app1), site.web1.is_joined) == (True, False)


def test_revoking_a_container_on_this_computer_needs_no_question_for_the_others(site: Site) -> None:
    site.arrange(Shape("local", keys=CONTAINER))
    site.desk.file.write_text(site.desk.file.read_text().replace('"root@thief"', '"local"\npodman = "other"'))
    site.desk.succeed("trust")
    site.switch_off_db1()
    assert not was_asked(site.run("revoke web1"))
    assert site.desk.is_revoked(site.web1.key, site.app1)


@pytest.mark.parametrize(
    "use", [lambda hop: hop.open(may_ask=True), lambda hop: hop.run(["true"], b"", 1, 100)], ids=["open", "run"]
)
def test_the_connection_itself_refuses_a_caller_that_ignores_the_session(
    site: Site, use: Callable[[Connection], object]
) -> None:
    site.arrange(Shape("app1", "ProxyJump thief; Host *; ControlPath /nonexistent/%C"))
    site.desk.network.calls.clear()
    with open_session(str(site.desk.directory / "passwords"), Inventory()) as session:
        session.avoid([DistrustedDevice("web1", Login("root@thief"))])
        session.log_in({"web1": Login("root@thief"), "app1": Login("app1")})
        assert list(session.hosts) == ["app1"]
        for hop in session.hosts["app1"].route:
            assert not hop.borrow()
            with pytest.raises(Unresponsive):
                use(hop)
    assert site.list_logins() == []


def test_a_dead_resolver_does_not_hold_up_a_revocation(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "127.0.0.1" in paths.look_up("localhost")

    has_ended = threading.Event()
    monkeypatch.setattr(paths, "LOOKUP_TIMEOUT_S", 0.01)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: has_ended.wait() and [])
    try:
        assert paths.look_up("thief.example.com") == []
    finally:
        has_ended.set()
