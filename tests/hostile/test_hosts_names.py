"""The names that get a line in the hosts file. No other program on this host may use them.

If a name is refused, the peer gets no hosts line, but keeps its tunnel.
"""

from __future__ import annotations

import errno
import fcntl
from contextlib import closing
from itertools import product

import pytest

from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA, NAME, has_free_address, member, member_at
from tests.hostile.operator_settings import HOSTS, OPERATORS_LINES
from tests.hostile.peer_verdicts import ACCEPTED, Row, check_verdict, rows
from tests.lab.mesh import managed_names
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import Op
from wesher.warden.rules import HostsVerdict

pytestmark = pytest.mark.root

H = HostsVerdict
SUFFIX = ("--hosts-suffix", "mesh.example")


def make_row(name: str, verdict: HostsVerdict, **options: tuple[str, ...]) -> Row:
    """Return a test of a member with this name."""
    return Row(f"{name!r}", member(name), ACCEPTED, verdict, **options)


def vary_capitals(name: str) -> str:
    """Return `name` with the first mixture of capitals whose address is free. Host names do not depend on capitals."""
    mixtures = product(*((letter, letter.upper()) if letter.islower() else (letter,) for letter in name))
    return next(mixed for letters in mixtures if has_free_address(mixed := "".join(letters)))


def add_number(form: str) -> str:
    """Return `form` with the first number that gives a name with a free address."""
    return next(name for number in range(99) if has_free_address(name := form.replace("{}", str(number))))


@pytest.mark.covers("T-14")
@rows(
    *(
        make_row(vary_capitals(name), H.RESERVED)
        for name in (
            *("localhost", "localdomain", "broadcasthost", "wpad", "isatap", "loopback", "ip6-localhost"),
            *("ip6-allnodes", "ip4-anything", "www.localhost", "localhost.localdomain", "a.b.localdomain"),
            *("_gateway", "_dmarc.example.org"),
        )
    ),
    make_row(vary_capitals(NAME), H.OWN_NAME),
    *(make_row(vary_capitals(name), H.TAKEN) for name in ("git", "db", "printer", "node1")),
    make_row(vary_capitals("db.internal"), H.TAKEN, options=("--hosts-suffix", "internal")),
    make_row(vary_capitals("printer.example.net"), H.TAKEN, options=("--hosts-suffix", "example.net")),
)
def test_a_reserved_or_used_name_gets_no_hosts_line(machine: HelperMachine, row: Row) -> None:
    """Capitals make no difference."""
    check_verdict(machine, row)


LITERALS = ("12700{}", "127.0.0.{}", "1.2.{}", "0x7f0000{}", "{}", "0{}", "0x7f.0.0x{}", "{}.0x", "0X7F.{}")
INVALID_NAMES = (
    *("-x{}", "x{}-", ".x{}", "a..x{}", "a.{}.", "a*{}", "a/{}", "../../etc/x{}", "a:{}", "a#{}", "a,{}"),
    *("$(reboot){}", "`id`{}", "a;{}", "%s%n{}", "<x>{}", "a\\n1.2.3.4\\tb{}", "!{}", "@{}", "~{}", "::{}", "{}|sh"),
    *("*.com{}", "x" * 62 + "{}x", "'{}'", '"{}"', "a=b{}", "a.-b{}", "a-.b{}", "[::{}]"),
)
VALID_NAMES = (
    *("plain{}", "With-Dashes-{}", "localhost-of-{}", "xn--{}", "x" * 61 + "{}"),
    *("1a{}", "0x{}g", "with_underscores_{}"),
)
OTHER_DOMAINS = ("a.b.c.d.e{}", "1.2.3.4.{}", "a_{}.b_c", "deb{}.debian.org", "metadata{}.google.internal")


@pytest.mark.covers("T-14")
@rows(
    *(make_row(name, H.ADDRESS_LITERAL) for name in map(add_number, LITERALS)),
    *(make_row(name, H.NOT_A_HOST_NAME) for name in map(add_number, INVALID_NAMES)),
)
def test_an_invalid_host_name_gets_no_hosts_line(machine: HelperMachine, row: Row) -> None:
    """Labels have up to 63 letters, digits, dashes and underscores, and a name is no number. So all programs read it
    alike."""
    check_verdict(machine, row)


@pytest.mark.covers("T-72")
@rows(
    *(make_row(name, H.ACCEPTED) for name in map(add_number, VALID_NAMES)),
    *(make_row(name, H.OTHER_DOMAIN) for name in map(add_number, OTHER_DOMAINS)),
)
def test_a_valid_host_name_gets_a_hosts_line_if_its_domain_is_not_foreign(machine: HelperMachine, row: Row) -> None:
    """This node has no domain. So no member can take the name of a server in DNS."""
    check_verdict(machine, row)


@rows(
    Row("a name in another domain", member(add_number("www.bank.example{}")), ACCEPTED, H.OTHER_DOMAIN, options=SUFFIX),
    Row(
        "a domain that only ends like the suffix",
        member(add_number("a{}.notmesh.example")),
        ACCEPTED,
        H.OTHER_DOMAIN,
        options=SUFFIX,
    ),
    Row("the domain's own name", member(vary_capitals("mesh.example")), ACCEPTED, H.OTHER_DOMAIN, options=SUFFIX),
    Row("a single label, which gets the suffix", member(add_number("git{}")), ACCEPTED, H.ACCEPTED, options=SUFFIX),
    Row(
        "a name that the operator uses without the suffix",
        member(vary_capitals("git")),
        ACCEPTED,
        H.ACCEPTED,
        options=SUFFIX,
    ),
    Row(
        "this node's name under the suffix",
        member(vary_capitals(f"{NAME}.mesh.example")),
        ACCEPTED,
        H.OWN_NAME,
        options=SUFFIX,
    ),
)
def test_only_names_with_the_pinned_suffix_get_a_hosts_line(machine: HelperMachine, row: Row) -> None:
    """A name without a dot gets the suffix."""
    mesh_state = check_verdict(machine, row, active=())
    assert all(name.lower().endswith(".mesh.example") for name in mesh_state.lines)


def test_no_name_is_written_with_the_option_no_etc_hosts(machine: HelperMachine) -> None:
    """The helper does not even open the hosts file."""
    machine.ensure_helper()
    machine.stop()
    before = machine.node.hosts()
    machine.ensure_helper("--no-etc-hosts")
    with closing(machine.connect(At.ADDRESSED)) as agent:
        assert [ACCEPTED] == agent.set([GAMMA])
        assert before == machine.node.hosts()
    machine.stop()


def test_a_name_that_the_operator_adds_later_is_refused(machine: HelperMachine) -> None:
    """If the name has a hosts line already, the next write removes the line."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        assert set(machine.mesh_state().lines) == {ALPHA.name, BETA.name}
        before = machine.node.hosts()
        added = OPERATORS_LINES + f"192.0.2.13\t{ALPHA.name.upper()}\n".encode()
        machine.node.write_hosts(added + before.removeprefix(OPERATORS_LINES))
        try:
            agent.write()
            assert [H.TAKEN, H.ACCEPTED] == [agent.read_name_verdict(peer) for peer in (ALPHA, BETA)]
            assert machine.node.hosts().startswith(added)
            assert [machine.node.hosts().count(f"\t{peer.name}\t".encode()) for peer in (ALPHA, BETA)] == [0, 1]
        finally:
            machine.node.write_hosts(HOSTS)
        agent.write()
    machine.assert_at_rest()


@pytest.mark.covers("T-16")
def test_without_an_owner_a_name_is_held_until_its_node_is_forgotten(machine: HelperMachine) -> None:
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        agent.drop_peer(ALPHA)
        agent.write()
        assert set(machine.mesh_state().lines) == {ALPHA.name, BETA.name}
        agent.drop_peer(ALPHA, is_forgotten=True)
        agent.write()
        assert ALPHA.name.encode() not in machine.node.hosts()


def test_a_stale_name_stops_resolving_even_if_the_file_is_locked(machine: HelperMachine) -> None:
    """Any local user can lock the file. Until the helper can remove a line, it turns it into a comment."""
    machine.ensure_helper()
    heir = member_at(str(ALPHA.overlay_addr))
    with closing(machine.connect(At.CONFIGURED)) as agent, (machine.node.inside.root / "etc/hosts").open("rb") as file:
        fcntl.lockf(file, fcntl.LOCK_SH)
        assert ACCEPTED == agent.set_peer(heir)
        assert set(managed_names(machine.node)) == {BETA.name}
        fcntl.lockf(file, fcntl.LOCK_SH)  # reading the file has released this process's lock
        agent.drop_peer(BETA, is_forgotten=True)
        assert errno.EAGAIN == agent.ask(encode_request(Op.WRITE_HOSTS)).errno
        assert not managed_names(machine.node)
        fcntl.lockf(file, fcntl.LOCK_UN)
        agent.write()
        assert b"old-" not in machine.node.hosts()
        assert set(machine.mesh_state().lines) == {heir.name}


def test_the_helper_does_not_change_a_replaced_hosts_file(machine: HelperMachine) -> None:
    """Some editors replace the file. The helper changes neither file, and reports this to the agent."""
    machine.ensure_helper()
    root = machine.node.inside.root
    with closing(machine.connect(At.CONFIGURED)) as agent:
        before = machine.node.hosts()
        (root / "etc/hosts").rename(root / "etc/hosts.before")
        try:
            machine.node.write("/etc/hosts", b"192.0.2.20\tother\n", mode=0o644)
            agent.set_peer(GAMMA)
            assert errno.ESTALE == agent.ask(encode_request(Op.WRITE_HOSTS)).errno
            assert b"192.0.2.20\tother\n" == machine.node.hosts()
            assert before == machine.node.read("/etc/hosts.before")
        finally:
            (root / "etc/hosts.before").rename(root / "etc/hosts")
        agent.write()
        assert set(machine.mesh_state().lines) == {ALPHA.name, BETA.name, GAMMA.name}
    machine.assert_at_rest()
