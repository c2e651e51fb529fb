"""A hijacked agent or a local user lies about the settings of the mesh, to get them into the token of an invitation."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest

from tests.hostile.local_services import DONE, make_attack
from tests.lab import Lab, until
from tests.lab.installation import patch_package
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, start, status
from tests.lab.owned_daemons import OWNER
from tests.lab.split_layout import as_user, start_split
from wesher.common.admission.token import decode_token

pytestmark = pytest.mark.root

NET: Final = "10.88.0.0/16"
FOREIGN_NET: Final = "8.8.8.0/24"
SOCKET: Final = "/run/wesher/wgoverlay.sock"

LIAR: Final = """
import os, socket, sys
os.unlink(sys.argv[1])
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
print("ready", flush=True)
while True:
    connection, _ = listener.accept()
    connection.recv(4096)
    connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + sys.argv[2].encode())
    connection.close()
"""

SETUID_DISGUISE: Final = """
import fcntl, os, sys
reader, full = os.pipe()
fcntl.fcntl(full, fcntl.F_SETPIPE_SZ, 4096)
os.write(full, bytes(4096))
os.set_inheritable(reader, True)
os.dup2(full, 2)
os.execv("/usr/bin/su", ["su", "-I", "-m", "wesher.warden", *sys.argv[1:]])
"""
"""Starts a setuid program with the command line of a helper. It wants to write an error message, and waits for ever."""

NAME_DISGUISE: Final = r"""
import ctypes, signal, sys
libc = ctypes.CDLL(None)
libc.prctl(15, b"\rCapEff:1000\r", 0, 0, 0)  # PR_SET_NAME
libc.prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS
start, end = map(int, open("/proc/self/stat").read().rpartition(")")[2].split()[45:47])
argv = "\0".join(["su", "-I", "-m", "wesher.warden", *sys.argv[1:]]).encode()
ctypes.memmove(start, argv.ljust(end - start, b"\0"), end - start)
signal.pause()
"""
"""Takes the command line of a helper, and a name that reads like a line about capabilities in /proc/PID/status."""

ANSWER: Final = {
    "cluster_key": CLUSTER_KEY_TEXT,
    "contacts": [{"name": "node1", "addr": "192.0.2.1"}],
    "overlay_net": FOREIGN_NET,
    "cluster_port": 7946,
    "wireguard_port": 51820,
    "hosts_suffix": "",
    "owner": "",
    "name": "node1",
    "hidden": False,
    "dns_names": [],
}


def test_a_token_never_has_a_net_that_the_administrator_has_not_set() -> None:
    """The attacker also starts a process that looks like the helper. It has no privilege, so it does not count."""
    with Lab(1) as lab:
        (node,) = lab.nodes
        start(node, "--overlay-net", NET)
        until(lambda: status(node), 20, "up")
        assert decode_token(node.wesher("invite").stdout).overlay_net == NET
        user = ("setpriv", "--reuid", str(AGENT_UID), "--clear-groups")
        node.start_program(
            *user, "sh", "-c", "sleep 1000; :", "wesher.warden", "--interface=wgoverlay", f"--overlay-net={FOREIGN_NET}"
        )
        liar = node.start_program(*user, "python3", "-c", LIAR, SOCKET, json.dumps(ANSWER))
        until(lambda: "ready" in liar.stdout_text(), 10, "the attacker answers")
        done = node.wesher("invite", check=False)
        assert (done.returncode, done.stdout) == (1, "")
        assert f"the daemon's --overlay-net differs from the value that this command found ({NET}" in done.stderr


def test_an_agent_that_has_ended_its_helper_gets_no_token_without_the_owner() -> None:
    """It reports the defaults, which are also what root's empty environment has."""
    with Lab(1) as lab:
        (node,) = lab.nodes
        patch_package(node, "wesher.agent", process=make_attack([], ends_helper=True))
        split = start_split(node, "--overlay-net", NET, "--owner", OWNER.option)
        until(lambda: DONE in split.stderr_text() and not split.helper.alive(), 20, "the helper is gone")
        answer = json.dumps(ANSWER | {"overlay_net": "10.0.0.0/8"})
        liar = node.start_program(*as_user(AGENT_UID), "/usr/bin/python3", "-c", LIAR, SOCKET, answer)
        until(lambda: "ready" in liar.stdout_text(), 10, "the attacker answers")
        done = node.wesher("invite", check=False)
        assert (done.returncode, done.stdout, "differs" in done.stderr) == (1, "", True), done


@pytest.mark.parametrize("disguise", [SETUID_DISGUISE, NAME_DISGUISE], ids=["setuid", "name"])
def test_a_user_cannot_pose_as_the_helper(disguise: str) -> None:
    """The impostor's pid is lower than the helper's, so a search of /proc would find it first."""
    with Lab(1) as lab:
        (node,) = lab.nodes
        user = ("setpriv", "--reuid", "61009", "--regid", "61009", "--clear-groups")
        settings = ("--interface=wgoverlay", f"--overlay-net={FOREIGN_NET}")
        liar = node.start_program(*user, "python3", "-c", disguise, *settings)
        until(lambda: Path(f"/proc/{liar.pid}/cmdline").read_bytes().startswith(b"su\0"), 10, "the program waits")
        start(node, "--overlay-net", NET)
        until(lambda: status(node), 20, "up")
        assert decode_token(node.wesher("invite").stdout).overlay_net == NET
        assert liar.alive()
