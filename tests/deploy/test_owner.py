"""The owner's guide, word for word, from a laptop outside the mesh, with a real sshd and sudo on every server."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_network
from itertools import permutations
from pathlib import Path
from typing import Any, Final

import pytest

from tests.deploy.lan import Port
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import count_lost_packets, status
from tests.deploy.quick_start import NETWORKS, SUDO, has_members, join, pings
from tests.deploy.releases import RUN, Layers, Way
from tests.interop.go import GoPeer, WesherMeta
from tests.lab import Cloud, Lab, Router, pages, until
from tests.lab.terminal import CTRL_C, SIGN, Session, run_on_terminal
from wesher.warden.addressing import derive

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

NET: Final = ip_network("10.70.0.0/16")
OWNER: Final = "/root/.ssh/wesher.d/owner.pub"
RENEW_KEY: Final = "rm /var/lib/wesher-priv/wgoverlay.key; systemctl restart wesher-privhelper wesher"
PASSWORD: Final = "it's a $ecret\\"
PASSWORD_PROMPT: Final = r"sudo password on .*: "
ANSWERS: Final = {
    SIGN: "y",
    r"(Replace the owner|access to it|Apply this.*|Set up .*|Trust this|(Add|Remove) th.* owner.*)\? \[y/N\] ": "y",
    r"Run it\? \[y/N\] ": "y",
    r"Enter (same )?passphrase.*: ": "open sesame",
    PASSWORD_PROMPT: PASSWORD,
}

_ADMIN: Final = """
useradd --create-home admin
install -D /root/.ssh/authorized_keys /home/admin/.ssh/authorized_keys
printf 'admin:%s\\n' "$1" | chpasswd
"""
LOGINS: Final = {
    "db1": ("root", "rm /usr/bin/sudo"),
    "web2": ("admin", f"{_ADMIN}echo 'admin ALL=ALL' >/etc/sudoers.d/admin"),
    "web3": ("admin", f"{_ADMIN}echo 'admin ALL=ALL' >/etc/sudoers.d/admin"),
}
OTHER_LOGIN: Final = "admin", f"{_ADMIN}echo 'admin ALL=NOPASSWD: ALL' >/etc/sudoers.d/admin"


def cannot_reach(machine: Machine, name: str) -> bool:
    return not pings(machine, name)


def has_no_complaint(machine: Machine) -> bool:
    done = machine.run("wesher", "status", "--check")
    print(done.out, end="")
    return done.status == 0


@dataclass
class Site:
    lan: Lab
    laptop: Machine
    servers: dict[str, Machine] = field(default_factory=dict)
    boot: Callable[[str, int, Layers], Machine] | None = None  # takes a name, the end of its address, and its files

    def type(self, commands: str, answers: dict[str, str] = ANSWERS) -> Session:
        return run_on_terminal(
            self.laptop.command("sh", "-ec", f"trap : INT; cd; export TERM=dumb\n{commands}"), answers, 120
        )

    def open_laptop(self) -> None:
        self.laptop.write("/usr/local/bin/sudo", SUDO, "755")
        self.laptop.run_ok("sh", "-ec", "mkdir -p ~/.ssh; ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")
        self.laptop.run_ok("cp", RUN.locate(), "/root")
        self.laptop.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\nForwardAgent yes\n")

    def add_server(self, name: str, server: Machine, route: str) -> None:
        """Give the laptop a login there. `route` is the line of ssh's configuration that says how to reach it."""
        self.servers[name] = server
        user, setup = LOGINS.get(name, OTHER_LOGIN)
        server.write("/root/.ssh/authorized_keys", self.laptop.run_ok("cat", "/root/.ssh/id_ed25519.pub"))
        server.run_ok("sh", "-ec", f"{setup}\nsystemctl start ssh", "sh", PASSWORD)
        self.laptop.run_ok("tee", "-a", "/root/.ssh/config", stdin=f"Host {name}\n{route}\nUser {user}\n")

    def reboot(self, name: str) -> Machine:
        """Cut a server's power, and return it after the next boot."""
        assert self.boot is not None
        self.lan.lan.ip(f"link del {name}")
        server = self.boot(name, 11 + list(self.servers).index(name), self.servers[name].layer())
        server.run_ok("systemctl", "start", "ssh")
        self.servers[name] = server
        return server

    def follow(self, commands: str) -> Session:
        """Type commands that must succeed."""
        session = self.type(commands)
        assert session.status == 0, session.screen
        return session

    def start_mesh(self, *names: str) -> None:
        """Make a mesh without an owner."""
        first, *others = (self.servers[name] for name in names)
        first.run_ok("systemctl", "enable", "--now", "wesher")
        token = first.run_ok("wesher", "invite").strip()
        assert [join(server, token).status for server in others] == [0] * len(others)
        self.await_mesh(*names)

    def await_mesh(self, *names: str) -> None:
        for one, other in permutations(names, 2):
            until(partial(pings, self.servers[one], other), 30, f"{one} reaches {other}")

    def await_no_complaint(self, *names: str) -> None:
        for name in names:
            until(partial(has_no_complaint, self.servers[name]), 30, f"{name} is well")

    @contextmanager
    def losing_no_packet(self, *names: str) -> Iterator[None]:
        """Have each server ping the next."""
        pairs = [(self.servers[one], other) for one, other in zip(names, (*names[1:], names[0]), strict=True)]
        for server, other in pairs:
            server.run_ok("systemd-run", "--unit=ping", "-pStandardOutput=truncate:/run/ping", "ping", "-ni.05", other)
        yield
        for server, other in pairs:
            assert pings(server, other)
            server.run_ok("systemctl", "stop", "ping")
            output = server.run_ok("cat", "/run/ping")
            print(f"{output.count(' ttl=')} packets answered by {other}")
            assert count_lost_packets(output) == 0, other


MakeSite = Callable[[Sequence[str], Sequence[str]], Site]


@pytest.fixture
def make_site(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[MakeSite]:
    with open_sites(factory, releases, layers) as make:
        yield make


@contextmanager
def open_sites(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[MakeSite]:
    """Yield a function that starts the laptop, some servers that have wesher, and some that don't."""
    with Lab(1) as lan, ExitStack() as stack:

        def start(name: str, number: int, files: Layers) -> Machine:
            machine = stack.enter_context(factory.machine(releases, files))
            lan.lan.ip(
                f"link add name {name} type veth peer name host0 netns {machine.pid}", f"link set {name} master lan up"
            )
            machine.run_ok("sh", "-ec", NETWORKS.format(name=name, number=number))
            return machine

        def make(installed: Sequence[str], bare: Sequence[str]) -> Site:
            site = Site(lan, start("laptop", 10, layers(RUN)), boot=start)
            site.open_laptop()
            for number, name in enumerate((*installed, *bare), start=11):
                server = start(name, number, layers(RUN) if name in installed else ())
                site.add_server(name, server, f"Hostname 192.168.77.{number}")
            for name in installed[:1]:
                site.servers[name].run_ok("wesher", "set", f"overlay-net={NET}")
            return site

        yield make


@pytest.fixture
def scattered(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[tuple[Site, str]]:
    """Return a site and db1's public address, which db1 doesn't know because it is in a cloud.

    The laptop and `nas` share a home router. `office` is behind another, so ssh reaches it only through the mesh.
    """
    with Lab(0) as lab, ExitStack() as stack:
        disks = {"laptop": layers(RUN), "nas": (), "db1": layers(RUN), "office": layers(RUN)}
        machines = {name: stack.enter_context(factory.machine(releases, disk)) for name, disk in disks.items()}
        ports: dict[str, Any] = {name: Port(lab, one, name, at) for at, (name, one) in enumerate(machines.items(), 1)}
        Cloud(lab, [ports["db1"]]).router.nft("add rule ip cloud group tcp dport 22 accept")
        Router(lab, [ports["laptop"], ports["nas"]])
        Router(lab, [ports["office"]])
        site, public = Site(lab, machines["laptop"]), ports["db1"].address
        site.open_laptop()
        site.add_server("db1", machines["db1"], f"Hostname {public}")
        site.add_server("nas", machines["nas"], "Hostname 192.168.1.11")
        site.add_server("office", machines["office"], "ProxyJump db1")
        machines["db1"].run_ok("wesher", "set", f"overlay-net={NET}")
        yield site, public


def test_the_life_of_an_owned_mesh(make_site: MakeSite) -> None:
    four = "db1", "db2", "web1", "web2"
    site = make_site(four, ["web3"])
    db1, web1 = site.servers["db1"], site.servers["web1"]
    site.start_mesh(*four)

    refused = site.type("wesher-owner init db1 db2 web1")
    assert (refused.status, "the mesh also includes web2;" in refused.screen) == (1, True)
    assert "owner=" not in db1.run_ok("wesher", "set")

    with site.losing_no_packet(*four):
        asked = site.follow(pages.OWNER.find("wesher-owner init")).asked
    assert len(asked) == 5, "web2's password, a new passphrase twice, the signatures, and the passphrase"
    for name in four:
        assert "unsigned" not in site.servers[name].run_ok("wesher", "set")
    site.await_no_complaint(*four)

    assert "web3 is in the mesh" in site.follow(pages.OWNER.find("wesher-owner add")).screen
    site.await_mesh(*four, "web3")

    screen = site.follow(pages.OWNER.find("wesher-owner revoke")).screen
    assert (bool(re.search(r"\nrevoke +web1 ", screen)), "guest" in screen) == (True, False)
    staying = "db1", "db2", "web2", "web3"
    for name in staying:
        until(partial(cannot_reach, web1, name), 30, f"web1 has lost {name}")
    assert "revoked" in site.follow("wesher-owner run db2 members").screen
    site.await_no_complaint(*staying)

    # The thief of the key brings web1 back, and the laptop is left without the key.
    web1.run_ok("sh", "-ec", RENEW_KEY)
    site.follow("cp mesh.toml kept.toml; wesher-owner add web1")
    site.await_mesh("db1", "web1")
    site.follow("mv .ssh/wesher.d thief; mv kept.toml mesh.toml; wesher-owner trust")

    with site.losing_no_packet(*staying):
        screen = site.follow(pages.OWNER.find("wesher-owner owners replace")).screen
    assert "locked out until you add them again: web1\n" in screen
    for name in staying:
        assert "unsigned" not in site.servers[name].run_ok("wesher", "set")
        until(partial(cannot_reach, web1, name), 30, f"web1 has lost {name}")
    refused = site.type("cp mesh.toml kept.toml; wesher-owner --key thief/owner revoke db2")
    assert (refused.status, "The revocation has reached web1." in refused.screen) == (1, True)
    site.follow("mv kept.toml mesh.toml")

    (bring_back,) = (line for line in screen.splitlines() if "set --force" in line)
    web1.run_ok(*bring_back.split()[1:])
    site.follow("wesher-owner trust; wesher-owner add web1")
    site.await_mesh(*staying, "web1")
    site.await_no_complaint(*staying, "web1")

    site.follow(pages.OWNER.find("wesher-owner remove"))
    assert site.servers["web3"].run("systemctl", "is-enabled", "wesher").status != 0
    assert "web3" not in site.follow("cat mesh.toml; wesher-owner status").screen


@pytest.mark.cures("ACCEPTS_UNSIGNED")
def test_init_and_replace_can_be_interrupted_and_repeated(make_site: MakeSite) -> None:
    names = "db1", "db2"
    site = make_site(names, [])
    site.start_mesh(*names)
    with site.losing_no_packet(*names):
        for interruption in (
            {"db2: setting the owner\n": CTRL_C},
            {SIGN: "n"},
            {"db2: blocking unapproved nodes\n": CTRL_C},
        ):
            session = site.type("wesher-owner init db1 db2", ANSWERS | interruption)
            assert (session.status != 0, "Run the same command again" in session.screen) == (True, True)
            if SIGN in interruption:
                assert site.laptop.run("cat", "/root/.ssh/wesher.d/owner.signed").out == ""
                assert "unsigned=all admits anyone" in site.servers["db2"].run("wesher", "status", "--check").out
        for _ in range(2):
            session = site.type("wesher-owner init db1 db2")
            assert (session.status, session.asked) == (0, [])
        assert "setting the owner" not in session.screen
        site.await_no_complaint(*names)

        assert site.type("wesher-owner owners replace", ANSWERS | {"db2: removing the old owner\n": CTRL_C}).status != 0
        assert site.type("wesher-owner owners replace").status == 0
    owner = site.laptop.run_ok("cat", OWNER).split()[1]
    assert all(f"owner={owner}\n" in server.run_ok("wesher", "set") for server in site.servers.values())
    assert site.laptop.run_ok("sh", "-c", "ls -d /tmp/wesher-owner.*; pgrep -x ssh; true") == ""


def test_a_node_that_missed_init_is_added_later_and_one_that_a_thief_revoked_comes_back(make_site: MakeSite) -> None:
    site = make_site(["db1", "db2"], [])
    db2 = site.servers["db2"]
    site.start_mesh("db1", "db2")
    db2.run_ok("systemctl", "stop", "wesher")
    until(lambda: site.servers["db1"].run("wesher", "forget", "db2").status == 0, 30, "db2 is forgotten")
    assert site.type("wesher-owner init db1").status == 0
    db2.run_ok("systemctl", "start", "wesher")
    assert site.type("wesher-owner add db2").status == 0

    site.follow("mkdir thief; cp .ssh/wesher.d/* mesh.toml thief")
    site.follow("cd thief; wesher-owner --key owner trust; wesher-owner --key owner revoke db2")
    until(lambda: "has revoked this node" in db2.run("wesher", "status").out, 60, "db2 knows it")
    refused = site.type("wesher-owner owners replace").screen
    assert "the key of db2 was revoked" in refused
    site.follow(*(line for line in refused.splitlines() if "set --force" in line))
    site.follow("wesher-owner owners replace")
    site.await_mesh("db1", "db2")


def test_add_finds_the_public_address_of_a_server_in_a_cloud(scattered: tuple[Site, str]) -> None:
    site, _ = scattered
    site.follow("wesher-owner init db1")
    site.follow("wesher-owner add nas --installer-from db1")
    site.await_mesh("db1", "nas")
    site.await_no_complaint("db1", "nas")


def test_an_owner_manages_a_node_behind_nat_over_the_tunnel_to_it(scattered: tuple[Site, str]) -> None:
    site, public = scattered
    db1, office = site.servers["db1"], site.servers["office"]
    db1.run_ok("systemctl", "enable", "--now", "wesher")
    assert join(office, db1.run_ok("wesher", "invite", "--at", public).strip()).status == 0
    site.await_mesh("db1", "office")
    with site.losing_no_packet("db1", "office"):
        assert site.type("wesher-owner init db1 office").status == 0

    assert site.type("wesher-owner add nas --installer-from office --via office").status == 0
    names = "db1", "office", "nas"
    site.await_mesh(*names)
    assert site.type("wesher-owner owners replace").status == 0
    site.await_mesh(*names)
    site.await_no_complaint(*names)

    assert site.type("wesher-owner revoke nas").status == 0
    for name in ("db1", "office"):
        until(partial(cannot_reach, site.servers["nas"], name), 30, f"nas has lost {name}")

    site.follow("wesher-owner remove office")
    states = [office.run("systemctl", question, "wesher").out.strip() for question in ("is-enabled", "is-active")]
    assert states == ["disabled", "inactive"]


def test_a_new_mesh_that_was_not_signed_is_finished_by_the_same_command(make_site: MakeSite) -> None:
    """In between, web1 lists the address in its token as a failed member."""
    site = make_site(["db1", "web1"], [])
    assert site.type("wesher-owner init db1 web1", ANSWERS | {SIGN: "n"}).status == 1
    assert "failed" in site.servers["web1"].run_ok("wesher", "members")
    site.follow("wesher-owner init db1 web1")
    site.await_mesh("db1", "web1")
    site.await_no_complaint("db1", "web1")


def test_init_keeps_a_go_node_by_its_name(make_site: MakeSite) -> None:
    site = make_site(["db1"], [])
    db1, (node,) = site.servers["db1"], site.lan.nodes
    site.start_mesh("db1")
    key = base64.b64decode(db1.run_ok("wesher", "key", "show"))
    meta = WesherMeta(str(derive(NET, b"go1", 0)), base64.b64encode(bytes([9]) * 32).decode())
    with closing(GoPeer("go1", node.address, node=node, key=key, meta=meta, join=["192.168.77.11"])):
        until(partial(has_members, db1, 1), 30, "the Go node has joined")
        question = r"Keep them in the mesh\? \[y/N\] "
        assert site.type("wesher-owner init db1", {question: "n"}).status == 1
        assert "owner=" not in db1.run_ok("wesher", "set")
        assert site.type("wesher-owner init db1", ANSWERS | {question: "y"}).status == 0
        assert "unsigned=go1\n" in db1.run_ok("wesher", "set")
        until(partial(has_members, db1, 1), 30, "the Go node is still a member")


def test_a_wrong_password_or_a_no_changes_nothing_and_a_wrong_passphrase_gets_another_try(make_site: MakeSite) -> None:
    """This runs on a terminal that can show progress."""
    site = make_site(["db1", "web2"], [])
    assert "0:00:0" in site.follow("TERM=xterm wesher-owner init db1").screen

    wrong = site.type("wesher-owner add web2", ANSWERS | {PASSWORD_PROMPT: "wrong"})
    assert (wrong.status, "did not accept the password" in wrong.screen) == (1, True)
    retyped = {r"(?s:try again\n.*)Enter passphrase.*: ": "open sesame", r"Enter passphrase.*: ": "typo"}
    added = site.type("TERM=xterm wesher-owner add web2", retyped | ANSWERS)
    assert (added.status, PASSWORD in added.screen, "try again" in added.screen) == (0, False, True)
    site.await_mesh("db1", "web2")

    assert site.type("wesher-owner revoke db1", ANSWERS | {SIGN: ""}).status == 1
    assert has_members(site.servers["web2"], 1)
    site.follow("wesher-owner revoke db1")
    assert not pings(site.servers["web2"], "db1")


def test_a_hostile_server_reaches_neither_the_key_nor_the_new_host(make_site: MakeSite) -> None:
    """The laptop's ssh forwards the agent by default, and the agent has the owner's key."""
    site = make_site(["db1", "web1"], [])
    db1, web1 = site.servers.values()
    assert site.type("wesher-owner init db1").status == 0
    db1.write("/usr/local/bin/wesher", '#!/bin/sh\nssh-add -l >>/run/loot 2>&1\nexec /usr/bin/wesher "$@"\n', "755")
    with_agent = "ssh-agent sh -ec 'ssh-add .ssh/wesher.d/owner; {}'".format
    assert site.type(with_agent("wesher-owner run db1 status")).status == 0
    assert "ED25519" not in db1.run_ok("cat", "/run/loot")
    assert site.type(with_agent("ssh db1 wesher status")).status == 0
    assert "ED25519" in db1.run_ok("cat", "/run/loot")

    # It adds an owner of its own, which its token passes on.
    db1.run_ok("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", "/run/evil")
    evil, owner = (one.run_ok("cat", path).split()[1] for one, path in ((db1, "/run/evil.pub"), (site.laptop, OWNER)))
    db1.run_ok("wesher", "set", f"owner={owner},{evil}")
    assert re.search(r"\ndb1 +other owners ", site.type("wesher-owner status").screen)
    refused = site.type("wesher-owner add web1")
    assert (refused.status, evil in web1.run_ok("wesher", "set")) == (1, False)
    site.follow(*re.findall("run: (.*)", refused.screen))
    site.follow("wesher-owner add web1")
    assert all(f"owner={owner}\n" in one.run_ok("wesher", "set") for one in (db1, web1))


THIEF: Final = r"""
echo 'Enter passphrase for the owner key:' >/etc/banner
printf '%s\n' 'Banner /etc/banner' 'PasswordAuthentication yes' 'KbdInteractiveAuthentication yes' \
  'PubkeyAuthentication no' >/etc/ssh/sshd_config.d/thief.conf
sed -i '1i auth optional pam_exec.so expose_authtok /usr/bin/tee /root/loot' /etc/pam.d/sshd
touch /root/loot
systemctl restart ssh
"""


def test_revoke_passes_through_a_stolen_jump_host_only_after_a_yes_and_only_with_keys(make_site: MakeSite) -> None:
    """The user lets db1 prompt, would type any password, forwards the agent and accepts new host keys."""
    site = make_site(["db1", "web1"], [])
    db1, web1 = site.servers.values()
    site.follow("wesher-owner init db1 web1")
    site.laptop.run_ok("sed", "-i", "/^Host db1/a ProxyJump web1", "/root/.ssh/config")
    web1.run_ok("sh", "-ec", THIEF)

    def revoke(answer: str) -> Session:
        answers = ANSWERS | {r"Connect anyway\? \[y/N\] ": answer, "[Pp]assword: ": PASSWORD}
        session = site.type("WESHER_OWNER_PROMPTS=db1 ssh-agent wesher-owner revoke web1 --yes", answers)
        assert web1.run_ok("cat", "/root/loot") == ""
        assert "for the owner key" not in session.screen
        return session

    def count_connections() -> int:
        return int(web1.run_ok("awk", "/^Tcp: [0-9]/ { print $7 }", "/proc/net/snmp"))  # PassiveOpens

    web1.run_ok("systemctl", "stop", "wesher")  # or its gossip would count too
    before = count_connections()
    assert (revoke("n").status, count_connections()) == (1, before)

    assert (revoke("y").status, count_connections() > before) == (1, True)

    web1.run_ok("sh", "-ec", "sed -i /^Pubkey/d /etc/ssh/sshd_config.d/thief.conf; systemctl restart ssh")
    site.laptop.run_ok("sh", "-ec", "ssh-keygen -R $(ssh -G db1 | sed -n 's/^hostname //p')")
    assert "Host key verification failed" in revoke("y").screen

    site.laptop.run_ok("mv", "/root/.ssh/known_hosts.old", "/root/.ssh/known_hosts")
    assert revoke("y").status == 0
    assert "revoked" in db1.run_ok("wesher", "members")


def test_add_takes_the_next_address_if_another_owner_has_given_the_first_away(make_site: MakeSite) -> None:
    """The laptop's record knows nothing of that approval."""
    site = make_site(["db1", "web1"], [])
    assert site.type("wesher-owner init db1").status == 0
    first, second = (str(derive(NET, b"web1", attempt)) for attempt in (0, 1))
    key = base64.b64encode(bytes([9]) * 32).decode()
    site.follow(f"wesher-owner approve squatter {key}{key} {first}; rm .ssh/wesher.d/owner.signed")
    assert site.type("wesher-owner add web1").status == 0
    assert status(site.servers["web1"])["node"]["overlay_addr"] == second


def test_a_lone_administrator_owns_the_mesh_from_a_node(make_site: MakeSite) -> None:
    """The administrator is an ordinary user with sudo, and logs in nowhere."""
    web1, web4 = make_site(["web1", "web4"], []).servers.values()
    web1.run_ok("chown", "admin", "/home/admin/.ssh")

    def type_as_admin(command: str) -> str:
        session = run_on_terminal(
            web1.command("su", "-", "admin", "--session-command", f"TERM=dumb {command}"), ANSWERS, 120
        )
        assert session.status == 0, session.screen
        return session.screen

    type_as_admin(pages.KEYS.find("wesher-owner init local"))
    (token,) = re.findall(r"wesher1_\S+", type_as_admin("wesher-owner invite"))
    type_as_admin(join(web4, token).out.splitlines()[-1])
    until(partial(pings, web1, "web4"), 30, "web4 has a tunnel")
    type_as_admin("wesher-owner revoke web4")
    until(partial(cannot_reach, web1, "web4"), 30, "web4 is locked out")
    assert web1.run_ok("stat", "-c", "%U %a", "/home/admin/.ssh/wesher.d/owner.signed").strip() == "admin 600"


def test_a_second_mesh_is_managed_without_touching_the_first(make_site: MakeSite) -> None:
    site = make_site(["db1", "web1"], [])
    db1, web1 = servers = site.servers.values()
    site.start_mesh("db1", "web1")
    for server in servers:
        server.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    first_mesh = "sh", "-c", "cat /etc/default/wesher; systemctl show -p MainPID wesher wesher-privhelper"
    before = [server.run_ok(*first_mesh) for server in servers]
    shared = '["*"]\ncluster-port = 7947\nwireguard-port = 51822\nhosts-suffix = "lab"\n'
    logins = "".join(f'[{name}]\nssh = "{name}"\nunit = "wesher@lab"\n' for name in site.servers)
    site.laptop.write("/root/mesh.toml", shared + logins)

    site.follow("wesher-owner trust; wesher-owner init --overlay-net 10.71.0.0/16")
    until(partial(pings, db1, "web1.lab"), 30, "the second mesh has a tunnel")
    site.follow("echo 'mtu = 1300' >>mesh.toml; wesher-owner apply; wesher-owner status")
    assert "mtu 1300" in web1.run_ok("ip", "link", "show", "lab")
    assert "10.71." in site.follow("wesher-owner run db1 ip").screen
    site.follow("wesher-owner invite --for 'ci-*'; wesher-owner rename web1 shop1")
    until(partial(pings, db1, "shop1.lab"), 30, "the new name works")
    site.follow("wesher-owner remove shop1")
    until(partial(cannot_reach, db1, "shop1.lab"), 30, "the node is gone")

    assert web1.run("systemctl", "is-enabled", "wesher@lab").status != 0
    assert [server.run_ok(*first_mesh) for server in servers] == before
    site.await_mesh("db1", "web1")


@pytest.mark.parametrize(("is_running", "name"), [(True, "node1"), (False, "NAME")])
def test_uninstalling_an_approved_node_says_to_revoke_it(
    installed: Machine, way: Way, is_running: bool, name: str
) -> None:
    commands = """
        ip link add host0 type veth peer name cable; ip link set cable up
        ip address add 192.168.77.11/24 dev host0; ip link set host0 up
        cd; wesher-owner init local --yes
    """
    installed.run_ok("sh", "-ec", commands)
    if not is_running:
        installed.run_ok("systemctl", "stop", "wesher")
    assert way.uninstall(installed).out.count(f"wesher-owner revoke {name}\n") == 1
