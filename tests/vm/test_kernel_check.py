"""`wesher check` on a host whose kernel has WireGuard. The check must recognize existing links, and change nothing."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.lab import Lab, Node, until
from tests.lab.mesh import INTERFACE, USERS, start, status
from tests.lab.split_layout import as_user
from tests.vm.marker import WESHER

pytestmark = pytest.mark.vm

# The kernel adds the link-local address of eth0 at any time. wg(8) would load the module.
STATE_SCRIPT = f"""
{{ ip -o link; ip -o address; }} | grep -v fe80:
[ ! -e /sys/class/net/{INTERFACE} ] || wg show {INTERFACE}
cut -d ' ' -f 1 /proc/modules
"""


@pytest.fixture
def node() -> Iterator[Node]:
    """Return a machine."""
    with Lab(1) as lab:
        lab.nodes[0].run("modprobe", "nf_tables")  # `nft` loads this module when the check asks for chains
        yield lab.nodes[0]


def check(node: Node, *by: str) -> tuple[int, dict[str, tuple[str, str]]]:
    """Return the exit status and the last finding about each subject. Check that links, devices and modules stay the
    same."""
    return check_with(node, by=by)


def check_with(node: Node, *options: str, by: tuple[str, ...] = ()) -> tuple[int, dict[str, tuple[str, str]]]:
    """Do the same for a start with these options."""
    before = node.run("sh", "-c", STATE_SCRIPT).stdout
    done = node.run(*by, WESHER, "check", "--json", "--user", USERS, *options, check=False)
    assert node.run("sh", "-c", STATE_SCRIPT).stdout == before
    return done.returncode, {f["what"]: (f["level"], f["text"]) for f in json.loads(done.stdout)["findings"]}


def add_foreign_link(node: Node) -> str:
    """Add a WireGuard link with a key and another alias. Return the error that root gets about it."""
    node.run("ip", "link", "add", INTERFACE, "type", "wireguard")
    node.write("/run/key", node.run("wg", "genkey").stdout.encode())
    node.run("wg", "set", INTERFACE, "private-key", "/run/key", "listen-port", "51999")
    node.run("ip", "link", "set", INTERFACE, "up", "alias", "somebody")
    return f"interface {INTERFACE} already exists; if no program needs it, run: sudo ip link del dev {INTERFACE}"


def test_a_check_finds_the_kernels_wireguard_and_foreign_links(node: Node) -> None:
    """The kernel may have WireGuard as a module that is not loaded. A link with a foreign key is a problem."""
    node.run("modprobe", "-r", "wireguard", check=False)  # this fails if a link of an earlier test still exists
    code, found = check(node)
    assert (code, found["wireguard"], found["interface"]) == (
        0,
        ("ok", "in the kernel"),
        ("ok", f"{INTERFACE} is free"),
    )

    text = add_foreign_link(node)
    code, found = check(node)
    assert (code, found["interface"]) == (4, ("error", text))


@pytest.mark.nightly
def test_a_check_accepts_the_link_of_an_earlier_run_and_warns_a_user_about_a_foreign_one(node: Node) -> None:
    """The port of the own link is no problem either. Without root, the check cannot see whether a link is wesher's."""
    node.run("ip", "link", "add", INTERFACE, "type", "wireguard")
    node.run("wg", "set", INTERFACE, "listen-port", "51820")
    node.run("ip", "link", "set", INTERFACE, "up", "alias", "wesher")
    code, found = check(node)
    assert code == 0
    assert found["interface"] == ("ok", f"{INTERFACE} is left over from an earlier run, and will be replaced")
    assert found["wireguard port"] == ("ok", "51820 is in use by the interface that will be replaced")

    node.run("ip", "link", "del", INTERFACE)
    add_foreign_link(node)
    code, found = check(node, *as_user(61003))
    assert (code, found["interface"][0]) == (0, "warning")
    assert found["interface"][1].startswith(
        f"interface {INTERFACE} already exists; use sudo to see whether it is wesher's (checked as uid 61003; "
    )


@pytest.mark.nightly
def test_a_check_accepts_the_link_of_a_running_daemon(node: Node) -> None:
    """Root sees that the daemon runs. Other users get a warning that it may be running."""
    start(node)
    until(lambda: status(node), 20, "up")
    code, found = check(node)
    assert (code, found["interface"]) == (0, ("ok", f"{INTERFACE} is not checked, because wesher is running"))
    assert found["wireguard port"] == ("ok", "in use, probably by the running wesher")
    code, found = check(node, *as_user(61003))
    assert (code, found["interface"][0], found["wireguard port"][0]) == (0, "warning", "warning")


@pytest.mark.nightly
def test_a_check_for_a_separate_helper_accepts_only_a_helpers_link(node: Node) -> None:
    """A separate helper needs no other process for the kernel's WireGuard. The link of an earlier helper is no
    problem."""
    listen = ("--listen", "/run/helper.sock")
    code, found = check_with(node, *listen)
    assert (code, found["wireguard"], found["interface"]) == (
        0,
        ("ok", "in the kernel"),
        ("ok", f"{INTERFACE} is free"),
    )
    assert found["ports"][0] == "ok"

    node.run("ip", "link", "add", INTERFACE, "type", "wireguard")
    node.run("wg", "set", INTERFACE, "listen-port", "51820")
    node.run("ip", "link", "set", INTERFACE, "up", "alias", "wesher")
    code, found = check_with(node, *listen)
    assert code == 0
    assert found["interface"] == (
        "ok",
        f"{INTERFACE} belongs to a helper, and will be reused",
    )
    assert found["wireguard port"] == ("ok", f"in use, probably by the helper of interface {INTERFACE}")

    node.write("/run/key", node.run("wg", "genkey").stdout.encode())
    node.run("wg", "set", INTERFACE, "private-key", "/run/key", "listen-port", "51999")
    node.run("ip", "link", "set", INTERFACE, "alias", "somebody")
    code, found = check_with(node, *listen)
    text = f"interface {INTERFACE} already exists; if no program needs it, run: sudo ip link del dev {INTERFACE}"
    assert (code, found["interface"]) == (4, ("error", text))
