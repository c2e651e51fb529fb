"""wesher in containers, as the guide and dist/container start it. The tests read the rights of the running
processes, and check that the containers are a mesh."""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.containers import READ_ONLY, RECIPES, PodmanMachine, images
from tests.lab import Lab, Node, Pinging, pages, until
from tests.lab.mesh import (
    AGENT_UID,
    CLUSTER_KEY_TEXT,
    HELPER_UID,
    INTERFACE,
    KEY_FILE,
    USERS,
    closed_addresses,
    has_only_a_bare_link,
    held_names,
    managed_names,
    overlay_routes,
    peer_keys,
    public_key,
)
from tests.lab.owner import Owner
from tests.lab.owners_computer import OWNER_COMMAND, make_environment
from tests.lab.terminal import Session, run_on_terminal
from tests.lab.until import bound
from wesher.launcher.launch import HELPER_START_TIMEOUT_S

pytestmark = pytest.mark.timeout(1800)  # the first test may have to build the images

NET_ADMIN = 1 << 12
PYTHON = "/opt/wesher/current/bin/python"
KEY = "/etc/wesher/cluster-key"
WIREGUARD = "--volume=/run/wireguard:/run/wireguard"
SETS = ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")

TMPFS = [
    (path.stem.removeprefix("wesher-"), options[0])
    for path in sorted((RECIPES / "quadlet").glob("*.volume"))
    if (options := re.findall("(?m)^Options=(.*)", path.read_text()))
]
"""Volumes of the quadlets that are in memory, with their options."""

# Each line does what `ip` or `wg` would do, and prints "yes" if the kernel allows it.
TRY_CHANGES = """
import os, sys
from privhelper.netlink import CREATE, attribute, u32
from privhelper.rtnetlink import ADDRESS, IFA_LOCAL, IFLA_MTU, LINK, ROUTE, RTA_DST, RTA_OIF
from wesher.launcher.wireguard import link as wireguard_link
def tried(act):
    try:
        act()
    except Exception as error:
        return os.strerror(error.errno)
    return "yes"
netlink = wireguard_link.open_rtnetlink()
index = wireguard_link.find_link(netlink, "wgoverlay").index
own = ADDRESS.pack(2, 32, 0, 0, index) + attribute(IFA_LOCAL, bytes((10, 9, 9, 9)))
route = ROUTE.pack(2, 32, 0, 0, 254, 4, 253, 1, 0) + attribute(RTA_DST, bytes((10, 9, 9, 8)))
print(tried(lambda: netlink.change(16, LINK.pack(0, 0, index, 0, 0) + attribute(IFLA_MTU, u32(1400)))))
print(tried(lambda: wireguard_link.delete_link(netlink, index)) if sys.argv[1:] else "-")
print(tried(lambda: netlink.change(20, own, CREATE)))
print(tried(lambda: netlink.change(24, route + attribute(RTA_OIF, u32(index)), CREATE)))
print(tried(lambda: open("/etc/hosts", "r+")))
"""


@pytest.fixture(scope="module")
def built() -> Iterator[None]:
    """Build the images of this checkout."""
    with images():
        yield


@pytest.fixture
def machines(built: None) -> Iterator[Callable[[int], list[PodmanMachine]]]:
    """Return a function that makes so many machines with podman. They disappear after the test."""
    labs: list[Lab] = []

    def make(size: int) -> list[PodmanMachine]:
        labs.append(Lab(size).__enter__())
        return [PodmanMachine(node) for node in labs[-1].nodes]

    yield make
    for lab in labs:
        lab.close()


@dataclass(frozen=True)
class HelperForm:
    """The user and the capabilities of a helper. Some engines give a capability only to uid 0, but podman gives it to
    any user."""

    user: str
    capabilities: dict[str, int]


LIKE_DOCKER = HelperForm(
    "0:0", {"CapInh": 0, "CapPrm": NET_ADMIN, "CapEff": NET_ADMIN, "CapBnd": NET_ADMIN, "CapAmb": 0}
)
LIKE_PODMAN = HelperForm(f"{HELPER_UID}:{HELPER_UID}", LIKE_DOCKER.capabilities)


def start_wireguard(machine: PodmanMachine, user: str) -> None:
    """Start a container with wireguard-go, because this host's kernel may have no WireGuard. The helper uses its
    link."""
    options = ("--cap-add=NET_ADMIN", f"--user={user}", "--device=/dev/net/tun", WIREGUARD)
    machine.start("wireguard-go", "localhost/wesher-wireguard-go", *options)
    until(lambda: INTERFACE in machine.node.links(), 20, "wireguard-go has made its link")


def start_helper(machine: PodmanMachine, form: HelperForm, *options: str) -> None:
    """Start the helper's container, with the hosts file of the machine."""
    machine.node.run("chown", form.user, "/etc/hosts")
    volumes = (
        "--volume=line:/run/wesher-priv",
        "--volume=/etc/hosts:/etc/hosts",
        WIREGUARD,
    )
    named = (f"--user={form.user}", "--cap-add=NET_ADMIN", *volumes, *options)
    machine.start("helper", "localhost/wesher-helper", *named)
    until(
        lambda: machine.inside("helper", "test", "-S", "/run/wesher-priv/wgoverlay.sock").returncode == 0,
        20,
        "the helper listens",
    )


def start_agent(machine: PodmanMachine, *options: str, command: tuple[str, ...] = ()) -> None:
    """Start the agent's container, with the cluster key as a secret. It can write only its state, its control socket
    and the hosts file."""
    machine.node.run("mkdir", "-p", "/etc/wesher")
    machine.node.write(KEY, CLUSTER_KEY_TEXT.encode() + b"\n")
    machine.node.run("chown", str(AGENT_UID), KEY)
    mounts = (f"--volume={KEY}:/run/secrets/cluster-key:ro", "--volume=line:/run/wesher-priv:ro")
    volumes = ("--volume=run:/run/wesher", "--volume=state:/var/lib/wesher", "--volume=/etc/hosts:/etc/hosts")
    environment = "--env=WESHER_CLUSTER_KEY_FILE=/run/secrets/cluster-key"
    machine.start("agent", "localhost/wesher-agent", *mounts, *volumes, environment, *options, command=command)


def start(machine: PodmanMachine, form: HelperForm, *join: str) -> None:
    """Start all three containers on one network."""
    start_wireguard(machine, form.user)
    start_helper(machine, form)
    start_agent(machine, command=join)


def status(machine: PodmanMachine) -> dict[str, Any]:
    """Return the answer of `wesher status --json` in the agent's container."""
    answer = json.loads(machine.inside("agent", "wesher", "status", "--json").stdout)
    assert isinstance(answer, dict)
    return answer


def states(machine: PodmanMachine) -> dict[str, str]:
    """Return the gossip state of each other member by name."""
    return {peer["name"]: peer["state"] for peer in status(machine)["peers"]}


def await_mesh(*machines: PodmanMachine) -> None:
    """Wait until each machine pings each other machine by name."""
    for machine in machines:
        others = [other for other in machines if other is not machine]
        until(partial(has_names, machine, others), 30, f"{machine.node.name} knows the others")
        for name, address in managed_names(machine.node).items():
            assert machine.node.resolve(name) == address
            until(partial(machine.node.ping, name), 10, f"it pings {name}")


def has_names(machine: PodmanMachine, others: list[PodmanMachine]) -> bool:
    """Return whether the hosts file of the machine has exactly these names. With the guide's suffix, it has its own
    too."""
    names = managed_names(machine.node).keys() - {f"{machine.node.name}.mesh"}
    return {name.removesuffix(".mesh") for name in names} == {other.node.name for other in others}


@pytest.fixture
def pair(machines: Callable[[int], list[PodmanMachine]]) -> tuple[PodmanMachine, PodmanMachine]:
    """Return a mesh of two machines. One helper runs as in docker, the other as in podman."""
    first, second = machines(2)
    start(first, LIKE_DOCKER)
    start(second, LIKE_PODMAN, "--join", first.node.address)
    await_mesh(first, second)
    return first, second


def mounts(machine: PodmanMachine, name: str) -> dict[str, str]:
    """Return the writable mounts of a container's first process: the file system of each mount point."""
    found = {}
    for line in machine.read(f"/proc/{machine.pid(name)}/mountinfo").splitlines():
        fields, _, kind = line.partition(" - ")
        if "rw" in fields.split()[5].split(","):
            found[fields.split()[4]] = kind.split()[0]
    return found


def data_plane(machine: PodmanMachine) -> tuple[object, ...]:
    """Return the state that a restart of the agent must not change."""
    node: Node = machine.node
    return public_key(node), peer_keys(node), overlay_routes(node), managed_names(node)


def test_any_user_in_the_agents_container_sees_the_mesh_but_not_its_key(
    pair: tuple[PodmanMachine, PodmanMachine],
) -> None:
    """That includes uid 0, which has no capabilities there."""
    machine = pair[0]
    address = machine.inside("agent", "wesher", "ip").stdout.strip()
    assert address
    for user in ("65534:65534", "0:0"):
        assert address in machine.inside("agent", "wesher", "members", user=user).stdout
        assert machine.inside("agent", "wesher", "key", "show", user=user).returncode == 1


def test_the_agents_container_has_no_capability_and_the_helpers_has_one(
    pair: tuple[PodmanMachine, PodmanMachine],
) -> None:
    """The kernel refuses all changes of the network that the agent tries. It allows them for the helper, whose
    warden has no capability, even as uid 0."""
    for machine, form in zip(pair, (LIKE_DOCKER, LIKE_PODMAN), strict=True):
        agent = machine.proc_status("agent")
        warden = machine.proc_status("helper")
        helper = machine.proc_status("helper", "privhelper")
        assert "\0wesher.warden\0" in machine.read(f"/proc/{machine.pid('helper')}/cmdline")
        assert [str(AGENT_UID)] * 4 == agent["Uid"].split() == agent["Gid"].split()
        for process in (warden, helper):
            assert form.user.split(":")[:1] * 4 == process["Uid"].split() == process["Gid"].split()
        assert dict.fromkeys(SETS, 0) == {name: int(agent[name], 16) for name in SETS}
        assert form.capabilities == {name: int(helper[name], 16) for name in SETS}
        # Shrinking the bounding set takes CAP_SETPCAP, and with no_new_privs, that set gains a process nothing.
        assert dict.fromkeys(SETS, 0) | {"CapBnd": NET_ADMIN} == {name: int(warden[name], 16) for name in SETS}
        for process in (agent, warden, helper):
            assert ("1", "2", "2") == (process["NoNewPrivs"], process["Seccomp"], process["Seccomp_filters"])

        assert {"/var/lib/wesher", "/run/wesher", "/etc/hosts"} == select_own_mounts(mounts(machine, "agent"))
        volumes = {"/run/wesher-priv", "/var/lib/wesher-priv", "/run/wireguard", "/etc/hosts"}
        assert volumes == select_own_mounts(mounts(machine, "helper"))
        assert CLUSTER_KEY_TEXT not in machine.podman("inspect", "agent", "helper", "localhost/wesher-agent").stdout

        refused = machine.inside("agent", PYTHON, "-I", "-c", TRY_CHANGES, "also delete").stdout.split("\n")[:5]
        assert ["Operation not permitted"] * 4 + ["Permission denied"] == refused
        allowed = machine.inside("helper", PYTHON, "-I", "-c", TRY_CHANGES, user=form.user).stdout.split("\n")[:5]
        assert ["yes", "-", "yes", "yes", "yes"] == allowed
        until(partial(is_repaired, machine), 10, "the helper has repaired it")
    await_mesh(*pair)


@pytest.mark.parametrize("form", [LIKE_DOCKER, LIKE_PODMAN], ids=["docker", "podman"])
def test_the_node_key_outlives_the_container_on_its_volume(
    machines: Callable[[int], list[PodmanMachine]], form: HelperForm
) -> None:
    """Without a volume, each new container has a new key, and its log says so."""
    (machine,) = machines(1)
    start_wireguard(machine, form.user)
    keys, made = [], []
    volume = ("--volume=keys:/var/lib/wesher-priv",)
    for options in (volume, volume, (), ()):
        start_helper(machine, form, f"--env=WESHER_OWNER={Owner().option}", *options)
        until(lambda: public_key(machine.node) != "(none)", 10, "the link has its key")
        keys.append(public_key(machine.node))
        made.append("created the node key /var/lib/wesher-priv/keys/wgoverlay.key;" in machine.get_output("helper"))
        machine.podman("rm", "--force", "--time=20", "helper")
    assert keys[0] == keys[1]
    assert len(set(keys)) == 3
    assert made == [True, False, True, True]


def is_repaired(machine: PodmanMachine) -> bool:
    """Return whether the helper has repaired the link."""
    return "mtu 1420 " in machine.node.run("ip", "link", "show", INTERFACE).stdout


def select_own_mounts(found: dict[str, str]) -> set[str]:
    """Return the mount points, except those of the kernel and of the engine."""
    own = re.compile(r"/(proc|sys|dev)(/.*)?|/run/\.containerenv|/etc/(hostname|resolv\.conf)|/run/notify")
    return {place for place in found if not own.fullmatch(place)}


def test_a_new_container_for_the_agent_loses_no_packet(pair: tuple[PodmanMachine, PodmanMachine]) -> None:
    """The old one is removed, and its successor is killed. Key, peers, routes and names stay."""
    first, second = pair
    before = data_plane(first)
    pings = [
        Pinging(second.node.start_program, own_address(first)),
        Pinging(first.node.start_program, own_address(second)),
    ]

    first.podman("stop", "--time=30", "agent")
    first.podman("rm", "agent")
    start_agent(first)
    until(lambda: status(first)["mesh"]["alive"] == 2, 30, "the new agent is in the mesh")
    first.podman("kill", "--signal=KILL", "agent")
    first.podman("start", "agent")
    until(lambda: status(first)["mesh"]["alive"] == 2, 30, "the next agent is in the mesh")
    pings[0].go_on()

    assert [set(), set()] == [pinging.losses() for pinging in pings]
    assert before == data_plane(first)


def own_address(machine: PodmanMachine) -> str:
    """Return the machine's overlay address."""
    return str(status(machine)["node"]["overlay_addr"])


def test_the_node_leaves_the_mesh_if_both_containers_stop(pair: tuple[PodmanMachine, PodmanMachine]) -> None:
    """An engine stops all containers of a pod at the same time. The hosts file is as before."""
    first, second = pair
    lines = first.node.hosts().splitlines(keepends=True)
    operators = b"".join(line for line in lines if b"managed automatically by wesher" not in line)

    first.podman("stop", "--time=30", "agent", "helper")

    until(lambda: states(second) == {first.node.name: "left"}, 5, "the other knows that it has left")
    assert (("exited 0",) * 2) == (first.state("agent"), first.state("helper"))
    assert has_names(second, [first])
    assert closed_addresses(first.node) == 2  # the other node's, and its own
    assert has_only_a_bare_link(first.node, but_held={second.node.name})
    run(first, pages.CONTAINERS.find("sudo podman run --rm"))
    assert operators == first.node.hosts()


def test_the_helper_writes_the_names_again_after_the_engine_has_overwritten_the_file(
    pair: tuple[PodmanMachine, PodmanMachine],
) -> None:
    """The kubelet overwrites the hosts file in place whenever it starts a container of the pod."""
    first, second = pair
    operators = first.node.hosts().partition(b"# the operator's")[0]
    first.node.write_hosts(operators)
    until(lambda: set(managed_names(first.node)) == {second.node.name}, 2, "the helper has noticed")
    assert first.node.hosts().startswith(operators)


def test_the_helper_refuses_another_uid_from_another_container(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """The kernel reports the uid of a connection across containers too."""
    (machine,) = machines(1)
    start_wireguard(machine, "0:0")
    start_helper(machine, LIKE_DOCKER)
    start_agent(
        machine,
        "--user=61003:61003",
        "--env=WESHER_STATE_DIR=/tmp/state",
        "--env=WESHER_RUNTIME_DIR=/tmp/run",
        "--tmpfs=/tmp:mode=1777",
        "--env=WESHER_CLUSTER_KEY_FILE=",
        "--env=WESHER_OVERLAY_NET=10.0.0.0/8",
    )
    code, output = machine.wait_for_end("agent")
    assert code == 1, output
    assert "the helper closed the connection: it is stopping, or does not accept uid 61003" in output
    until(
        lambda: (
            "refused a connection from uid 61003, which is not the agent's; see --agent-uid"
            in machine.get_output("helper")
        ),
        5,
        "the log has the refused uid",
    )


# --- the documented commands ------------------------------------------------------------------------------------------


def split_commands(block: str) -> list[str]:
    """Return the commands of a block in the guide, for root."""
    return [line.removeprefix("sudo ") for line in block.replace("\\\n", "").splitlines()]


def run(machine: PodmanMachine, commands: str) -> str:
    """Run commands of the guide, and return their output."""
    script = "\n".join(("export TMPDIR=/tmp", *split_commands(commands)))
    return machine.node.run("sh", "-ec", script, timeout=bound(60)).stdout


def start_as_documented(machine: PodmanMachine, helper_options: str = "", agent_options: str = "") -> None:
    """Start the guide's containers, with wireguard-go, and wait until the agent answers."""
    run(machine, pages.CONTAINER_SETUPS.find("sudo podman run -d --name wesher-wireguard-go"))
    until(lambda: INTERFACE in machine.node.links(), 20, "wireguard-go has made its link")
    commands = split_commands(pages.CONTAINERS.find("sudo podman run -d --name wesher-helper"))
    added = f"--volume wesher-wireguard:/run/wireguard {helper_options}", agent_options
    for command, options in zip(commands, added, strict=True):
        words, _, image = command.rpartition(" ")
        run(machine, f"{words} {options} {image}")
    until(lambda: wesher(machine, "status").returncode == 0, 20, "the agent answers")


def wesher(machine: PodmanMachine, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command in the guide's container for the agent."""
    return machine.inside("wesher-agent", "wesher", *words)


def test_the_documented_wireguard_go_does_not_keep_uid_0(machines: Callable[[int], list[PodmanMachine]]) -> None:
    (machine,) = machines(1)
    start_as_documented(machine)
    process = machine.proc_status("wesher-wireguard-go")
    assert (set(process["Uid"].split()), int(process["CapPrm"], 16)) == ({str(HELPER_UID)}, 0)


def test_the_documented_commands_make_a_mesh_and_leave_it(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """They are used as they are, except for wireguard-go. The second machine joins with a token."""
    first, second = machines(2)
    start_as_documented(first)
    first.podman("healthcheck", "run", "wesher-agent")
    token = run(first, pages.CONTAINERS.find("sudo podman exec")).strip()
    mkdir, join = split_commands(pages.CONTAINERS.find("sudo mkdir -p /etc/wesher"))
    run(second, f"{mkdir}; echo {token} | {join.replace(' -it ', ' -i ')}")
    start_as_documented(second, *re.findall(r"(?m)^\| (?:helper|agent) \| `(.*)` \|$", pages.CONTAINERS.read()))
    await_mesh(first, second)

    stop, remove = split_commands(pages.CONTAINERS.find("sudo podman stop"))
    run(first, stop)
    until(lambda: f"{first.node.name}.mesh" in held_names(second.node), 5, "the other node holds its name")
    run(second, pages.CONTAINERS.find("sudo podman exec wesher-agent wesher forget").replace("web1", first.node.name))
    until(lambda: has_names(second, []), 5, "the other node has released its name")
    assert {} == managed_names(first.node)
    assert first.get_output("wesher-helper") == ""
    run(first, remove)
    assert first.podman("ps", "--all", "--format={{.Names}}").stdout.split() == ["wesher-wireguard-go"]
    assert closed_addresses(first.node) == 2
    assert "addresses are unblocked" in run(first, pages.CONTAINERS.find("sudo podman run --rm"))
    assert closed_addresses(first.node) == 0


@pytest.fixture
def documented(machines: Callable[[int], list[PodmanMachine]]) -> tuple[PodmanMachine, Node]:
    """Return a machine with the guide's containers, and another node of its mesh that has no containers."""
    machine, other = machines(2)
    start_as_documented(machine)
    other.node.write(KEY_FILE, wesher(machine, "key", "show").stdout.encode())
    mesh = ("--cluster-key-file", KEY_FILE, "--overlay-net", "10.70.0.0/16", "--join", machine.node.address)
    other.node.start("--user", USERS, *mesh)
    await_mesh(machine, other)
    return machine, other.node


def explain(machine: PodmanMachine, target: str) -> dict[str, tuple[str, str]]:
    """Return the state and the text of each step of `wesher why` that isn't ok."""
    steps = json.loads(wesher(machine, "why", "--json", target).stdout)["steps"]
    return {step["step"]: (step["state"], step["text"]) for step in steps if step["state"] != "ok"}


def test_why_blames_no_other_node_for_what_its_container_cannot_do(documented: tuple[PodmanMachine, Node]) -> None:
    """The other node has joined after the containers started, so only the host's file has its name."""
    machine, other = documented
    steps = explain(machine, other.name)
    assert [*steps] == ["packet size"]
    assert "ping_group_range" in steps["packet size"][1]
    assert other.name not in steps["packet size"][1]
    assert [wesher(machine, *words).returncode for words in (("ping", other.name), ("status", "--check"))] == [0, 0]

    run(machine, pages.CONTAINER_SETUPS.find("sudo sysctl"))
    assert explain(machine, other.name) == {}

    # The engine gives this container a copy of the host's file, which has the name now but won't follow the mesh.
    volumes = ("--volume=wesher-line:/run/wesher-priv:ro", "--volume=wesher-run:/run/wesher")
    answer = machine.podman("run", "--rm", "--network=host", *volumes, "wesher-agent", "why", "--json", other.name)
    assert [step["step"] for step in json.loads(answer.stdout)["steps"] if step["state"] != "ok"] == ["name"]


def test_why_calls_a_host_in_a_subnet_silent_only_after_a_ping(machines: Callable[[int], list[PodmanMachine]]) -> None:
    (machine,) = machines(1)
    machine.node.inside.ip("link add lan0 type bridge", "address add 172.20.7.1/24 dev lan0", "link set lan0 up")
    start_as_documented(machine, agent_options="--env WESHER_ROUTES=172.20.7.0/24")
    assert explain(machine, "172.20.7.9")["connection"][0] == "unknown"
    run(machine, pages.CONTAINER_SETUPS.find("sudo sysctl"))
    assert explain(machine, "172.20.7.9")["connection"][0] == "broken"


def test_a_command_for_hosts_changes_nothing_and_says_what_to_do(
    machines: Callable[[int], list[PodmanMachine]],
) -> None:
    """Neither sudo nor a writable file system would help, and after `leave` the engine would restart the node."""
    (machine,) = machines(1)
    start_as_documented(machine)
    before = machine.pid("wesher-agent"), machine.pid("wesher-helper")
    for container, command, advice in (
        ("wesher-agent", "set mtu=1300", "WESHER_MTU"),
        ("wesher-helper", "set accept-routes+=192.168.7.0/24", "WESHER_ACCEPT_ROUTES"),
        ("wesher-agent", "leave", "#upgrade-or-leave"),
        ("wesher-helper", "leave", "#upgrade-or-leave"),
        ("wesher-helper", "uninstall", "#upgrade-or-leave"),
        ("wesher-agent", "join", "--files"),
        ("wesher-agent", "guest add phone", "host"),
        ("wesher-agent", "gateway", "#as-a-gateway"),
        ("wesher-helper", "status", "agent's container"),
    ):
        done = machine.inside(container, "wesher", *command.split())
        assert (done.returncode != 0, done.stdout, advice in done.stderr) == (True, "", True), (command, done.stderr)
        assert "sudo" not in done.stderr
    assert wesher(machine, "set", "--help").returncode == 0
    assert wesher(machine, "status").returncode == 0
    assert before == (machine.pid("wesher-agent"), machine.pid("wesher-helper"))


def test_a_restart_of_the_containers_takes_up_a_replaced_hosts_file(documented: tuple[PodmanMachine, Node]) -> None:
    machine, other = documented
    machine.node.run("sed", "-i", f"/\t{other.name}.mesh\t/d", "/etc/hosts")
    until(lambda: "restart wesher's containers" in wesher(machine, "status", "--check").stdout, 40, "it is reported")
    machine.podman("restart", "wesher-helper", "wesher-agent")
    until(lambda: f"{other.name}.mesh" in managed_names(machine.node), 30, "the new file has the name")
    until(lambda: wesher(machine, "status", "--check").returncode == 0, 30, "nothing is reported any more")


def quadlet(name: str) -> list[str]:
    """Return the podman options and the image of a `.container` file. podman's own generator is not on every
    machine."""
    options, image = [], ""
    for line in (
        (RECIPES / "quadlet" / name).read_text().partition("[Container]\n")[2].partition("[Service]")[0].split("\n")
    ):
        key, _, value = line.partition("=")
        match key:
            case "Image":
                image = value
            case "User":
                user = value
            case "Group":
                options.append(f"--user={user}:{value}")
            case "NoNewPrivileges":
                options.append("--security-opt=no-new-privileges")
            case "Volume":
                options.append(f"--volume={value.replace('.volume:', ':')}")
            case "Pod":
                options.append(f"--pod={value.removesuffix('.pod')}")
            case "ReadOnly" | "ReadOnlyTmpfs" | "StopTimeout" | "Secret" | "EnvironmentFile":
                dashed = re.sub("(?<=[a-z])(?=[A-Z])", "-", key).lower().replace("environment", "env")
                options.append(f"--{dashed}={value}")
            case "ContainerName" | "Environment" | "AddCapability" | "DropCapability":
                named = {"ContainerName": "name", "Environment": "env"}
                option = named.get(key, key.lower().replace("capability", ""))
                options.append(f"--{option if key in named else 'cap-' + option}={value}")
            case "Notify":
                pass  # these machines have no service manager
            case _:
                assert not key or key.startswith("#"), f"{key} is not known here"
    return [*options, image]


def test_the_pod_of_the_quadlets_leaves_the_mesh_when_it_stops(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """The containers start as with podman's generator. But the pod uses the network of the machine instead of its
    own."""
    first, second = machines(2)
    for line in (
        f"volume create --opt=type=tmpfs --opt=device=tmpfs --opt=o={options} wesher-{name}" for name, options in TMPFS
    ):
        first.podman(*line.split())
    first.podman("volume", "create", "wesher-state")
    first.node.run("mkdir", "-p", "/etc/wesher")
    first.node.write("/etc/wesher/environment", b"WESHER_LOG_LEVEL=info\n")
    first.node.write(KEY, CLUSTER_KEY_TEXT.encode())
    first.node.run("chown", str(HELPER_UID), "/etc/hosts")
    first.podman("secret", "create", "wesher-cluster-key", KEY)
    named = (f"--hostname={first.node.name}", "--exit-policy=continue", "--volume=/etc/hosts:/etc/hosts")
    first.podman("pod", "create", "--name=wesher", "--network=host", *named)
    start_wireguard(first, LIKE_PODMAN.user)
    first.podman("run", "-d", WIREGUARD, *quadlet("wesher-helper.container"))
    until(
        lambda: first.inside("wesher-helper", "test", "-S", "/run/wesher-priv/wgoverlay.sock").returncode == 0, 20, "up"
    )
    first.podman("run", "-d", *quadlet("wesher-agent.container"))
    start(second, LIKE_DOCKER, "--join", first.node.address)
    await_mesh(first, second)
    assert "every user can read the cluster key" not in first.get_output("wesher-agent")

    first.podman("pod", "stop", "wesher")
    until(lambda: states(second) == {first.node.name: "left"}, 5, "the other knows that it has left")
    assert ["exited 0"] * 2 == [first.state("wesher-helper"), first.state("wesher-agent")]


# --- one container ----------------------------------------------------------------------------------------------------

ROOT_CAPABILITIES = "CHOWN,DAC_OVERRIDE,FOWNER,NET_ADMIN,SETGID,SETPCAP,SETUID"


def start_single(machine: PodmanMachine, *join: str, capabilities: str = ROOT_CAPABILITIES, tun: bool = True) -> None:
    """Start a container in which the launcher starts everything. Root needs these capabilities at the start."""
    machine.node.run("mkdir", "-p", "/etc/wesher")
    machine.node.write(KEY, CLUSTER_KEY_TEXT.encode() + b"\n")
    device = ("--device=/dev/net/tun",) if tun else ()
    mounts = (f"--volume={KEY}:/run/secrets/cluster-key:ro", "--volume=/etc/hosts:/etc/hosts")
    volumes = ("--volume=state:/var/lib/wesher", "--volume=run:/run/wesher", WIREGUARD)
    options = (f"--cap-add={capabilities}", *device, *mounts, *volumes)
    key = ("--cluster-key-file", "/run/secrets/cluster-key")
    machine.start("wesher", "localhost/wesher-single", *options, command=(*key, *join))


def test_one_container_can_run_the_launched_layout(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """Root gives up its rights at the start, so each process has the same rights as without a container. If the
    container stops, the node leaves the mesh. The last lines of the log are not lost."""
    first, second = machines(2)
    start_single(first)
    start_single(second, "--join", first.node.address)
    await_mesh(first, second)

    expected = {"wesher.agent": AGENT_UID} | dict.fromkeys(
        ("-v", "wireguard-go", "wesher.warden", "privhelper"), HELPER_UID
    )
    found = {}
    for line in first.podman("top", "wesher", "huser", "args").stdout.splitlines()[1:]:
        uid, _, argv = line.partition(" ")
        found[next(word for word in expected if word in argv)] = uid
    assert {name: str(uid) for name, uid in expected.items()} == found
    warden, helper = first.proc_status("wesher"), first.proc_status("wesher", "privhelper")
    assert dict.fromkeys(SETS, 0) == {name: int(warden[name], 16) for name in SETS}
    assert (NET_ADMIN, 0) == (int(helper["CapEff"], 16), int(helper["CapBnd"], 16))

    first.podman("stop", "--time=30", "wesher")
    until(
        lambda: f'"{first.node.name}"' in second.inside("wesher", "wesher", "members", "--json").stdout,
        5,
        "the other node knows it",
    )
    assert first.state("wesher") == "exited 0"
    assert INTERFACE not in first.node.links()
    first.podman("start", "wesher")
    await_mesh(first, second)

    (wireguard,) = first.node.run("pgrep", "-x", "wireguard-go").stdout.split()
    first.node.run("kill", wireguard)
    assert first.wait_for_end("wesher", 15)[0] == 1
    assert "ERROR helper: wireguard-go has exited; stopping the helper" in first.get_output("wesher")


# --- stopping during startup ------------------------------------------------------------------------------------------

# Start the container $1, and send it its stop signal as soon as the file $2 of its process in /proc matches $3.
STOP_AT = """
export TMPDIR=/tmp
podman init "$1"
read -r pid signal <<<"$(podman inspect --format '{{.State.Pid}} {{.Config.StopSignal}}' "$1")"
podman start "$1" &
until grep -qzE -e "$3" "/proc/$pid/$2"; do test -e "/proc/$pid"; done
kill -"$signal" "$pid"
wait
"""
PHASES = {
    "Python starts": ("cmdline", "/python$"),
    "the launcher is loading": ("maps", "_prctl"),
    "the launcher has made way": ("cmdline", "^(wesher.agent|wesher.warden)$"),
}


def stop_during(phase: str, machine: PodmanMachine, name: str) -> int:
    """Start a stopped container, signal it in this phase, and return its exit status."""
    machine.node.run("bash", "-ec", STOP_AT, "bash", name, *PHASES[phase], timeout=bound(30))
    return machine.wait_for_end(name, 10)[0]


@pytest.mark.parametrize("name", ["agent", "helper", "wesher"])
def test_a_container_obeys_its_stop_signal_in_every_phase_of_its_start(
    machines: Callable[[int], list[PodmanMachine]], name: str
) -> None:
    """Process 1 never gets a signal that it neither handles nor blocks, and the engine sends no second one."""
    (machine,) = machines(1)
    if name == "wesher":
        start_single(machine)
    else:
        start_wireguard(machine, LIKE_DOCKER.user)
        start_helper(machine, LIKE_DOCKER)
    if name == "agent":
        start_agent(machine)
    machine.podman("stop", "--time=30", name)
    assert machine.state(name) == "exited 0"
    assert {phase: stop_during(phase, machine, name) for phase in PHASES} == dict.fromkeys(PHASES, 0)


def test_the_other_containers_obey_their_stop_signal_too(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """The gateway's watcher has no handler of its own, however long it has been running."""
    (machine,) = machines(1)
    start_wireguard(machine, LIKE_DOCKER.user)
    machine.podman("stop", "wireguard-go")
    assert stop_during("Python starts", machine, "wireguard-go") == 0

    watch = ("--name=gateway", "--privileged", "--network=host", "wesher-gateway", "--watch", "--routes=192.168.7.0/24")
    machine.podman("run", "-d", *watch)
    until(lambda: "may reach" in machine.get_output("gateway"), 20, "it has set up forwarding")
    machine.podman("stop", "--time=30", "gateway")
    assert machine.state("gateway") == f"exited {128 + signal.SIGTERM}"


# --- errors for missing options ---------------------------------------------------------------------------------------


def test_the_error_of_a_container_names_its_missing_option(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """The start ends with one line, which says what to add."""
    (machine,) = machines(1)

    def refusal(name: str) -> str:
        code, output = machine.wait_for_end(name, HELPER_START_TIMEOUT_S + 30)
        machine.podman("rm", name)
        assert code == 1
        (line,) = output.splitlines()
        return line.removeprefix("wesher: error: ")

    machine.start("helper", "localhost/wesher-helper")
    assert refusal("helper").startswith("wesher-privhelper needs CAP_NET_ADMIN ")
    for capabilities, lacking in (
        ("NET_ADMIN", "CAP_SETUID, CAP_SETGID, CAP_SETPCAP"),
        (ROOT_CAPABILITIES.replace("NET_ADMIN,", ""), "CAP_NET_ADMIN"),
    ):
        start_single(machine, capabilities=capabilities)
        assert refusal("wesher").startswith(f"root lacks these capabilities: {lacking}; ")
    start_agent(machine)
    assert refusal("agent").startswith("no helper answers on /run/wesher-priv/wgoverlay.sock: ")
    start_single(machine, "--wireguard", "userspace", tun=False)
    assert refusal("wesher").startswith("/dev/net/tun cannot be opened (No such file or directory), ")
    machine.start(
        "helper",
        "localhost/wesher-helper",
        "--cap-add=NET_ADMIN",
        "--volume=line:/run/wesher-priv",
        command=("--wireguard", "userspace"),
    )
    assert refusal("helper").startswith("wireguard-go is not running for interface wgoverlay; ")

    start_wireguard(machine, "0:0")
    machine.start(
        "helper", "localhost/wesher-helper", "--cap-add=NET_ADMIN", "--volume=line:/run/wesher-priv", WIREGUARD
    )
    words = "/etc/hosts cannot be opened (Read-only file system), so node names will not be written"
    until(lambda: words in machine.get_output("helper"), 10, "the log names the missing hosts file")


def test_a_check_in_a_container_names_everything_that_is_missing(
    machines: Callable[[int], list[PodmanMachine]],
) -> None:
    """`wesher check` uses the options and mounts of the container."""
    (machine,) = machines(1)
    machine.node.run("mkdir", "-p", "/etc/wesher")

    def findings(image: str, *options: str) -> dict[str, str]:
        entrypoint = ("--entrypoint=wesher", "--rm", "--network=host", "--cap-drop=all", *READ_ONLY)
        output = machine.podman("run", *entrypoint, *options, image, "check", "--json", check=False).stdout
        return {
            finding["what"]: finding["text"] for finding in json.loads(output)["findings"] if finding["level"] != "ok"
        }

    agent = findings("localhost/wesher-agent", "--env=WESHER_CLUSTER_KEY_FILE=/run/secrets/cluster-key")
    assert agent["helper socket"].startswith("no helper answers on /run/wesher-priv/wgoverlay.sock: ")
    assert agent["cluster key"].startswith("cluster key file /run/secrets/cluster-key cannot be read: ")
    assert agent["runtime directory"] == "cannot create the control socket in /run/wesher: Read-only file system"
    helper = findings("localhost/wesher-helper")
    assert "CAP_NET_ADMIN" in helper["privilege"]
    assert helper["hosts file"].startswith("/etc/hosts cannot be opened (Read-only file system), so ")
    single = findings("localhost/wesher-single", "--cap-add=NET_ADMIN")
    assert single["users"].startswith("root lacks these capabilities: CAP_SETUID, ")
    given = ("--cap-add=NET_ADMIN", "--volume=/etc/hosts:/etc/hosts", "--volume=line:/run/wesher-priv", WIREGUARD)
    start_wireguard(machine, "0:0")
    assert not {"privilege", "hosts file", "wireguard"} & set(findings("localhost/wesher-helper", *given))


def test_the_documented_container_makes_the_machine_forward_packets(
    machines: Callable[[int], list[PodmanMachine]],
) -> None:
    """A second run removes the rules, and switches forwarding off again."""
    (machine,) = machines(1)
    mkdir, command = split_commands(pages.CONTAINER_SETUPS.find("sudo mkdir -p /run/wesher.gateway"))
    machine.node.run(*mkdir.split())
    podman, *words = command.replace(" wesher-gateway ", " localhost/wesher-gateway ").split()
    assert podman == "podman"

    def is_forwarding() -> tuple[bool, bool]:
        rules = machine.node.run("nft", "list", "ruleset").stdout
        return machine.read("/proc/sys/net/ipv4/ip_forward") == "1\n", "192.168.7.0/24 masquerade" in rules

    assert "nodes on wgoverlay may reach 192.168.7.0/24" in machine.podman(*words).stdout
    assert is_forwarding() == (True, True)
    machine.podman(*words[:-2], "--remove")
    assert is_forwarding() == (False, False)


def test_nodes_in_containers_get_an_owner_in_three_runs(machines: Callable[[int], list[PodmanMachine]]) -> None:
    """The script runs outside the lab, and a wrapper takes it into the containers of both. The second helper is
    not root, so its files belong to another user than the agent's."""
    pair = first, second = machines(2)
    forms = {first: LIKE_DOCKER, second: LIKE_PODMAN}
    variables: dict[PodmanMachine, dict[str, str]] = {first: {}, second: {}}

    def create(machine: PodmanMachine) -> None:
        options = [f"--env={name}={value}" for name, value in variables[machine].items()]
        start_helper(machine, forms[machine], "--volume=keys:/var/lib/wesher-priv", *options)
        contact = ("--join", first.node.address) if machine is second else ()
        start_agent(machine, *options, command=contact)

    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "mesh.toml")
        for machine in pair:
            start_wireguard(machine, forms[machine].user)
            create(machine)
        nodes = (first.node, second.node)
        file.write_text("".join(f'[{node.name}]\nssh = "{node.name}"\npodman = "agent"\n' for node in nodes))
        entrances = {node.name: node.inside.enter("env", "TMPDIR=/tmp") for node in nodes}
        environment = make_environment(Path(directory), entrances)
        await_mesh(*pair)

        def run_owner(*words: str) -> Session:
            command = [*environment, *OWNER_COMMAND, *words]
            return run_on_terminal(command, {r"\[y/N\] ": "y", r"Enter (same )?passphrase.*: ": ""}, 120)

        def recreate_as_told(session: Session) -> None:
            assert session.status == 1
            for machine in pair:
                (line,) = re.findall(rf"(?m)^.*{machine.node.name}.*: .* with (WESHER_.*)", session.screen)
                for word in shlex.split(line):
                    name, value = word.split("=", 1)
                    variables[machine][name] = value
                machine.podman("stop", "helper")
                machine.podman("rm", "--force", "helper", "agent", "wireguard-go")
                start_wireguard(machine, forms[machine].user)
                create(machine)
                await_mesh(*pair)

        assert run_owner("trust").status == 0
        for _ in ("the owner", "no more unapproved nodes"):
            recreate_as_told(run_owner("init"))
        assert run_owner("init").status == 0
        assert [machine.inside("agent", "wesher", "status", "--check").returncode for machine in pair] == [0, 0]

        file.write_text(f'{file.read_text()}["{first.node.name}*"]\nallow = ["NODE*:80"]')
        assert "WESHER_ALLOW=" in run_owner("apply").screen
        assert run_owner("access").screen.count("wide open") == 2

        assert "wesher1_" in run_owner("invite", "--for", "ci-*").screen
        assert run_owner("revoke", second.node.name).status == 0
        assert "revoked" in first.inside("agent", "wesher", "members").stdout
