"""`wesher check` for helper and agent as two services. It gets the options of one of them or of both, and reports the
errors with which they would end.

tests/vm and tests/deploy check installed services, because these need systemd.
"""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from tests.e2e.checks import Checked, check, last_words
from tests.e2e.refusals import occupy, plug_in
from tests.lab import Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.faults import expect
from tests.lab.installation import has_faulty_wireguard_go, remove_kernel_wireguard
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, HELPER_UID, INTERFACE, KEY_FILE, USERS, status
from tests.lab.split_layout import as_user, helper_socket, start_agent, start_split
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

HELPER = os.path.join(os.path.dirname(wesher_command()), "wesher-privhelper")
LISTEN = ("--listen", helper_socket())
BOTH = ("--user", USERS, *LISTEN, "--helper-socket", helper_socket())
SOMEBODY = 61003


@pytest.fixture
def node(make_lab: Callable[[int], Lab]) -> Node:
    """Return one machine, with a directory for the helper's socket."""
    (node,) = make_lab(1).nodes
    node.run("install", "-d", "-o", str(HELPER_UID), "/run/wesher-priv")
    return node


def serve_a_tun(node: Node) -> None:
    """Start wireguard-go, as an administrator does if the kernel has no WireGuard."""
    node.backend = USERSPACE
    node.run("wireguard-go", INTERFACE)


@pytest.mark.parametrize(
    ("spoil", "arguments", "what"),
    [
        (remove_kernel_wireguard, (), "wireguard"),
        (remove_kernel_wireguard, ("--wireguard", "kernel"), "wireguard"),
        (lambda node: None, ("--wireguard", "userspace"), "wireguard"),
        (lambda node: node.run("ip", "link", "add", INTERFACE, "type", "bridge"), (), "interface"),
        (lambda node: (serve_a_tun(node), occupy(node, "SOCK_DGRAM", 51820)), (), "wireguard port"),
        (
            lambda node: (serve_a_tun(node), plug_in(node, "10.4.4.1/16")),
            ("--overlay-net", "10.4.0.0/16"),
            "overlay",
        ),
    ],
)
def test_each_error_for_a_helper_is_the_line_with_which_its_start_ends(
    node: Node, spoil: Callable[[Node], object], arguments: tuple[str, ...], what: str
) -> None:
    """The check has the same error if it gets only the helper's options, and if it gets those of both services."""
    spoil(node)

    checked = check(node, "--user", USERS, *LISTEN, *arguments)

    errors = checked.of("error")
    assert (checked.code, what in errors) == (4, True)
    assert last_words(node.start_program(HELPER, "--user", USERS, *LISTEN, *arguments)) == (1, errors[what])
    assert check(node, *BOTH, *arguments).of("error") == errors


def test_a_check_reports_that_a_helper_lacks_its_capability(node: Node) -> None:
    """Root in a container has only the capabilities that the container engine gives."""
    bare = ("setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin")
    checked = check(node, "--user", USERS, *LISTEN, by=bare)
    helper = node.start_program(*bare, HELPER, "--user", USERS, *LISTEN)
    assert last_words(helper) == (1, checked.of("error")["privilege"])


def test_a_helper_that_cannot_change_its_user_keeps_it(node: Node) -> None:
    """Root in a container may have only one capability. The option --agent-uid has the number of the agent's user."""
    serve_a_tun(node)
    bare = ("setpriv", "--bounding-set=-all,+net_admin", "--inh-caps=-all,+net_admin")
    checked = check(node, *LISTEN, "--agent-uid", str(SOMEBODY), by=bare)
    assert (checked.code, checked.of("error")) == (0, {})
    assert checked.of("ok")["users"] == f"the agent is uid {SOMEBODY}, the helper 0"
    nobody = check(node, *LISTEN, "--user", "nobody-such", by=bare)
    assert nobody.of("error")["users"].startswith("no such user: nobody-such")


def test_a_check_reports_that_root_cannot_change_its_user(node: Node) -> None:
    """This can happen in a container too."""
    bare = ("setpriv", "--bounding-set=-net_admin,-setuid", "--inh-caps=-net_admin,-setuid")
    checked = check(node, "--user", USERS, by=bare)
    assert checked.of("error")["users"].startswith("root lacks these capabilities: CAP_NET_ADMIN, CAP_SETUID; ")
    assert last_words(node.start_program(*bare, wesher_command(), "--user", USERS)) == (1, checked.of("error")["users"])


def test_one_check_can_cover_helper_and_agent(node: Node) -> None:
    """For an installed service, the check gets these options."""
    node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
    serve_a_tun(node)
    options = ("--join", "nobody.invalid", "--overlay-net", "10.9.0.0/16", "--cluster-key-file", KEY_FILE)

    checked = check(node, *BOTH, *options)

    assert (checked.code, set(checked.of("warning")), checked.of("error")) == (0, {"join"}, {})
    good = checked.of("ok")
    assert good["users"] == f"the agent is uid {AGENT_UID}, the helper {HELPER_UID}"
    assert good["cluster key"] == f"given in {KEY_FILE}"
    assert good["helper socket"] == f"{helper_socket()} will be created by the helper"
    assert has_faulty_wireguard_go() or good["wireguard"] == f"wireguard-go, already running on interface {INTERFACE}"
    assert good["hosts file"] == "/etc/hosts can be written"
    assert " in 10.9.0.0/16" in good["overlay"]
    unresolved = ["nobody.invalid: " + expect(fault) for fault in (Fault.UNRESOLVED, Fault.NO_NAME_SERVER)]
    assert checked.of("warning")["join"] in unresolved


def test_a_host_without_systemd_has_no_service_to_check(node: Node) -> None:
    """`wesher check --unit` reports that in one line."""
    checked = node.wesher("check", "--unit", "wesher", check=False)
    assert (checked.returncode, checked.stdout, checked.stderr.count("\n")) == (2, "", 1)
    assert checked.stderr.startswith("wesher: error: cannot query systemd about the service (")


@pytest.mark.parametrize("spoiled", ["/var/lib/wesher", "/var/lib/wesher/wgoverlay.json"])
def test_a_check_has_the_command_that_corrects_the_owner_of_the_state(node: Node, spoiled: str) -> None:
    """The agent's own user and root both get the error. After the command, it is gone."""
    split = start_split(node)
    until(lambda: status(node) and node.read("/var/lib/wesher/wgoverlay.json"), 10, "up")
    split.kill()
    node.run("chown", str(SOMEBODY), spoiled)

    checked = check(node, "--helper-socket", helper_socket(), by=as_user(AGENT_UID))
    by_root = check(node, "--helper-socket", helper_socket(), "--user", USERS)

    what = "state directory"
    assert what in checked.of("error")
    assert f"belongs to uid {SOMEBODY}" in by_root.of("error")[what]
    agent = start_agent(node)
    assert last_words(agent)[0] == 1
    command = by_root.of("error")[what].rpartition("chown ")[2]
    node.run("sh", "-c", f"chown {command}")
    assert what not in check(node, "--helper-socket", helper_socket(), "--user", USERS).of("error")


def test_a_check_does_not_disturb_a_running_helper_and_its_agent(node: Node) -> None:
    """Their ports and their link are no errors, neither for the helper alone nor for both."""
    split = start_split(node)
    until(lambda: status(node), 10, "up")
    said = split.stderr_text()

    def found(*arguments: str) -> tuple[dict[str, str], dict[str, str]]:
        checked: Checked = check(node, *arguments)
        return checked.of("error"), checked.of("warning")

    assert found(*BOTH) == ({}, {})
    assert found("--user", USERS, *LISTEN) == ({}, {})
    assert (split.alive(), split.stderr_text()) == (True, said)
