"""wesher-owner logs in wherever ssh can run a command as root, and otherwise gives the real reason. One machine logs in
to its own sshd, with a user for each kind of account."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.packages import boot_with_packages
from tests.deploy.releases import RUN, Layers, Way
from tests.lab.terminal import Session, run_on_terminal

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

PASSWORD_PROMPT: Final = r"sudo password on .*: "

SETUP: Final = r"""
mkdir -p ~/.ssh
ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519
ssh-keygen -qt ed25519 -N '' -f ~/.ssh/other
install -m 644 ~/.ssh/id_ed25519.pub /etc/ssh/everyone
for user in admin asked stranger console forced silent sftp nologin keyless twofactor noisy slow csh typist; do
  useradd --create-home $user
  echo $user:secret | chpasswd
done
usermod --shell /usr/sbin/nologin nologin
usermod --shell /bin/tcsh csh
usermod --shell /bin/bash slow
echo 'sleep 22' >~slow/.bashrc
echo 'Visit https://login.example.com' >/etc/ssh/banner
usermod --shell /bin/bash noisy
echo 'title() { printf "\033]0;db1\007"; printf hello >&2; }; title; trap title EXIT' >~noisy/.bashrc
printf '%s\n' 'admin,console,noisy,slow,csh,typist,twofactor ALL=NOPASSWD: ALL' 'asked ALL=ALL' \
  'Defaults:console requiretty' >/etc/sudoers.d/users
cat >/etc/ssh/sshd_config <<END
Port 22
Port 2222
Banner /etc/ssh/banner
UsePAM yes
PasswordAuthentication no
KbdInteractiveAuthentication no
AuthorizedKeysFile /etc/ssh/everyone
Match User forced
  ForceCommand echo 'Please log in as admin.'; exit 142
Match User silent
  ForceCommand true
Match User sftp
  ForceCommand internal-sftp
Match User keyless
  AuthorizedKeysFile none
Match User typist
  PasswordAuthentication yes
  AuthenticationMethods password
Match User twofactor
  KbdInteractiveAuthentication yes
  AuthenticationMethods publickey,keyboard-interactive
END
systemctl start ssh
printf '[db1]\nssh = "db1"\n' >~/mesh.toml
(cd && wesher-owner trust --yes)
ssh-keyscan localhost 127.0.0.1 >~/.ssh/known_hosts
echo "other $(cat ~/.ssh/other.pub)" >>~/.ssh/known_hosts
sed -i '/-i lo -j ACCEPT/d' /etc/ufw/before.rules
sed -i s/^IPV6=yes/IPV6=no/ /etc/default/ufw
ufw logging off
ufw default allow incoming
ufw limit 2222/tcp
ufw --force enable
nft 'table inet silence { chain input { type filter hook input priority 0; tcp dport 23 drop; }; }'
echo 127 >/proc/sys/net/ipv4/tcp_syn_retries # so that ssh has to give up by itself
"""


@pytest.fixture(scope="module")
def server(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Machine]:
    with boot_with_packages(factory, releases, layers(RUN), ("ufw", "netbase", "tcsh")) as machine:
        machine.run_ok("sh", "-ec", SETUP)
        yield machine


def run_owner(server: Machine, settings: str, words: str = "run db1 version") -> Session:
    """`settings` are the lines of ssh's configuration for the nodes, separated by semicolons."""
    server.write("/root/.ssh/config", "\n".join(["Host db1 web*", *settings.split("; "), "Hostname localhost\n"]))
    return run_on_terminal(
        server.command("sh", "-c", f"cd; stty cols 500; TERM=dumb wesher-owner {words}"),
        {PASSWORD_PROMPT: "secret", "'s password: ": "secret"},
        60,
    )


@pytest.mark.parametrize(
    "settings",
    [
        "User admin",
        "User asked",
        "User noisy",
        "PermitLocalCommand yes; LocalCommand printf hello",
        "RemoteCommand tmux new -A; RequestTTY force",
        "SessionType none",
        "User asked; StdinNull yes; ForkAfterAuthentication yes",
        "LogLevel DEBUG",
        "ProxyJump 127.0.0.1",
        "ProxyJump nologin@127.0.0.1:22,localhost,admin@127.0.0.1",
        "ProxyCommand env ssh -W %h:%p localhost",
        "User csh",
        "User slow",
    ],
)
def test_the_command_runs_whatever_the_ssh_configuration_says(server: Machine, settings: str) -> None:
    session = run_owner(server, settings)
    output = [line for line in session.screen.splitlines() if not line.startswith(("db1: ", "sudo password"))]
    assert (session.status, output) == (0, server.run_ok("wesher", "version").splitlines())


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("Port 24; LogLevel QUIET", "Connection refused"),
        ("Hostname 127.0.0.1; Port 23", "Connection timed out"),
        ("Hostname 192.0.2.1", "Network is unreachable"),
        ("Hostname 192.0.2.1; ProxyJump localhost", "connect failed"),
        ("ProxyJump 192.0.2.1", "Network is unreachable"),
        ("ProxyCommand env ssh -W %h:%p 192.0.2.1", "Network is unreachable"),
        ("ProxyJump keyless@localhost", "keyless@localhost: Permission denied"),
        ("Hostname nowhere.invalid", "Could not resolve hostname"),
        ("HostKeyAlias other", "REMOTE HOST IDENTIFICATION HAS CHANGED"),
        ("HostKeyAlias new; StrictHostKeyChecking yes", "Host key verification failed"),
        ("Nonsense yes", "Bad configuration option"),
        ("User keyless", "Permission denied (publickey)"),
        ("User forced", "Please log in as admin"),
        ("User silent", "ForceCommand"),
        ("User sftp", "sftp connections only"),
        ("User nologin", "account is currently not available"),
        ("User console", "requiretty"),
    ],
)
def test_a_failed_login_shows_its_cause_and_asks_for_no_password(server: Machine, settings: str, cause: str) -> None:
    session = run_owner(server, settings)
    assert (session.status, session.asked, cause in session.screen) == (1, [], True)
    assert "two-factor" not in session.screen
    assert "PROMPTS" not in session.screen


def test_the_fix_for_a_login_that_a_held_name_is_in_the_way_of_removes_that_name(server: Machine) -> None:
    line = "10.9.9.9\tgone\t# ! managed automatically by wesher interface wgoverlay"
    server.run_ok("sh", "-ec", f"echo '{line}' >>/etc/hosts; ip route add unreachable 10.9.9.9")
    *_, fix = run_owner(server, "Hostname gone").screen.split("sudo ")
    server.run_ok(*fix.split())
    assert server.run("getent", "hosts", "gone").out == ""


def test_a_user_who_may_not_use_sudo_is_not_told_that_the_password_was_wrong(server: Machine) -> None:
    last_line = run_owner(server, "User stranger").screen.splitlines()[-1]
    assert ("root@db1" in last_line, "password" in last_line) == (True, False)


@pytest.mark.parametrize(
    "settings", ["User twofactor", "ProxyJump twofactor@localhost", "ProxyCommand env ssh -W %h:%p twofactor@localhost"]
)
def test_a_server_only_prompts_and_shows_its_banner_after_the_printed_fix(server: Machine, settings: str) -> None:
    refused = run_owner(server, settings)
    assert (refused.status, "\nVisit https" in refused.screen) == (1, False)
    command = server.command("sh", "-c", f"cd; {refused.screen.split()[-1]} wesher-owner run db1 version")
    session = run_on_terminal(command, {"Password: ": "secret"})
    assert (session.status, "\nVisit https" in session.screen) == (0, True)


def run_on_eight(server: Machine, settings: str) -> Session:
    server.write("/root/eight.toml", "".join(f'[web{number}]\nssh = "web{number}"\n' for number in range(8)))
    server.run_ok("wesher-owner", "--file=/root/eight.toml", "trust", "--yes")
    server.run_ok("sh", "-c", "echo / >/proc/net/xt_recent/DEFAULT")  # ufw forgets the earlier tests
    return run_owner(server, settings, "--file=eight.toml run '*' version")


@pytest.mark.parametrize(
    "settings",
    [
        "ProxyJump 127.0.0.1:2222",
        "ProxyJump 127.0.0.1:2222,admin@localhost",
        "ProxyCommand ssh -q -p 2222 -W %h:%p 127.0.0.1",
        "ProxyCommand env ssh -p 2222 -W %h:%p 127.0.0.1",
        "Hostname 127.0.0.1; Port 2222; ProxyJump localhost",
    ],
)
def test_ufw_limit_keeps_out_neither_the_command_nor_the_user(server: Machine, settings: str) -> None:
    assert run_on_eight(server, settings).status == 0
    server.run_ok("ssh", "-p2222", "127.0.0.1", "true")


def test_a_jump_host_asks_for_its_password_once(server: Machine) -> None:
    session = run_on_eight(server, "ProxyJump typist@localhost")
    assert (session.status, len(session.asked)) == (0, 1)


@pytest.mark.parametrize(
    ("settings", "master"), [("User twofactor", "db1"), ("ProxyJump twofactor@localhost", "twofactor@localhost")]
)
def test_the_users_own_master_is_used_and_left_open(server: Machine, settings: str, master: str) -> None:
    settings += "; Host *; ControlPath ~/.ssh/%C"
    assert run_owner(server, settings).status == 1
    run_on_terminal(server.command("ssh", "-MoControlPersist=60", master, "true"), {"Password: ": "secret"})
    assert (run_owner(server, settings).status, server.run("ssh", "-Oexit", master).status) == (0, 0)


def test_a_jump_host_stays_connected_if_the_user_has_asked_for_that(server: Machine) -> None:
    settings = "ProxyJump typist@localhost; Host *; ControlMaster auto; ControlPath ~/.ssh/%C; ControlPersist 600"
    sessions = [run_owner(server, settings) for _ in range(2)]
    assert [(one.status, len(one.asked)) for one in sessions] == [(0, 1), (0, 0)]
    server.run_ok("ssh", "-Oexit", "typist@localhost")


@pytest.mark.parametrize("settings", ["User root", "ProxyJump 127.0.0.1", "ConnectTimeout 100"])
def test_an_sshd_that_is_slow_to_answer_is_waited_for(server: Machine, settings: str) -> None:
    kill = "systemctl kill --kill-who=main ssh --signal"
    server.run_ok("sh", "-ec", f"{kill} STOP; systemd-run sh -c 'sleep 23; {kill} CONT'")
    assert run_owner(server, settings).status == 0


def test_tcsh_passes_every_word_on_as_it_was_typed(server: Machine) -> None:
    with_tcsh, with_sh = (run_owner(server, f"User {user}", "run --yes db1 'a!b'") for user in ("csh", "admin"))
    assert with_tcsh == with_sh


@pytest.mark.parametrize("words", ["run db1 status", "status", "plan"])
@pytest.mark.parametrize("settings", ["User root", "User admin"])
def test_a_host_without_wesher_is_named_as_such(server: Machine, settings: str, words: str) -> None:
    server.run_ok("mv", "/usr/bin/wesher", "/usr/bin/hidden")
    try:
        session = run_owner(server, settings, words)
    finally:
        server.run_ok("mv", "/usr/bin/hidden", "/usr/bin/wesher")
    assert (session.status != 0, "wesher is not installed" in session.screen) == (True, True)


@pytest.mark.parametrize(("before", "questions"), [("sudo -K", 1), ("sudo -v", 0)])
def test_this_computer_needs_no_password_while_sudo_has_a_ticket(server: Machine, before: str, questions: int) -> None:
    server.write("/home/asked/mesh.toml", f'["{server.run_ok("uname", "-n").strip()}"]\nssh = "local"\n', "644")
    script = f"cd; wesher-owner trust --yes; {before}; TERM=dumb wesher-owner run '*' version"
    command = server.command("runuser", "--pty", "-u", "asked", "--", "sh", "-ec", script)
    session = run_on_terminal(command, {PASSWORD_PROMPT: "secret", "password for asked: ": "secret"})
    assert (session.status, session.screen.count("sudo password on")) == (0, questions)
