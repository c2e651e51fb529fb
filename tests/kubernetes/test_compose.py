"""compose.yaml, compose.host.yaml and the commands of docs/guides/containers.md, with Docker Engine."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from typing import Final

import pytest

from tests.deploy.mesh import count_lost_packets
from tests.kubernetes.files import list_commands
from tests.kubernetes.machine import ContainerdMachine
from tests.kubernetes.witness import Witness, await_blocking, find_mesh_name, make_application, make_call
from tests.kubernetes.workshop import Workshop, start_docker
from tests.lab import Lab, Node, pages, until
from tests.lab.mesh import CLUSTER_KEY_TEXT, KEY_FILE, USERS, start, states
from tests.lab.routers import Router

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

SIDECAR: Final = "docker compose -f dist/container/compose.yaml"
HOST: Final = "docker compose -f dist/container/compose.host.yaml"


@pytest.fixture
def host(workshop: Workshop, lab: Lab, witness: Witness) -> Iterator[ContainerdMachine]:
    with workshop.run_docker_machine(lab, "app1", 104) as machine:
        yield machine
        logs = "docker ps -a; for one in $(docker ps -aq); do docker logs --tail 15 $one 2>&1; done"
        print(machine.attempt(logs).stdout)


def prepare(host: ContainerdMachine, db1: Node) -> None:
    start(db1)
    _, directory, hosts, key, _ = list_commands("compose.yaml")
    host.run(f"{directory}\n{hosts}\necho {CLUSTER_KEY_TEXT} | {key}")
    settings = "WESHER_NODE_NAME=app1\nWESHER_JOIN=db1\nWESHER_OVERLAY_NET=10.0.0.0/8\n"
    host.write(".env", f"{settings}COMPOSE_PROFILES=wireguard-go\n")
    for compose in (SIDECAR, HOST):
        assert "dist/container/.env" in host.attempt(f"{compose} up -d").stderr, "a misplaced file is noticed"
    host.run("mv .env dist/container")


def start_sidecar(host: ContainerdMachine, db1: Node, witness: Witness) -> None:
    """Fill in the file's example of an application, and start everything."""
    prepare(host, db1)
    command = json.dumps(make_application(find_mesh_name("compose.yaml")))
    text = re.sub(r"(?m)^  # (application:|  \w)", r"  \1", host.run("cat dist/container/compose.yaml"))
    host.write("dist/container/compose.yaml", text.replace("…", f"debian:13-slim\n    command: {command}"))
    host.run(list_commands("compose.yaml")[0])
    witness.await_calls("app1")


def crash(host: ContainerdMachine, compose: str, service: str) -> None:
    """Unlike `docker kill`, this leaves the restart policy in force."""
    query = f"docker inspect --format {{{{.State.Pid}}}} $({compose} ps -aq {service})"
    pid = int(host.run(query))
    assert pid != 0
    host.run(f"kill -KILL {pid}")
    until(lambda: int(host.run(query)) not in (0, pid), 30, f"{service} is back", 0.5)


def restart_each(host: ContainerdMachine, compose: str, witness: Witness) -> None:
    def await_recovery() -> None:
        until(lambda: host.run(f"{compose} exec agent wesher ping db1"), 60, "the agent reaches db1", 1)
        witness.await_calls("app1")

    for service in ("agent", "helper", "wireguard-go"):
        crash(host, compose, service)
        await_recovery()
        host.run(f"{compose} restart {service}")
        await_recovery()


def power_cycle(host: ContainerdMachine) -> None:
    host.cut_power()
    host.boot()
    start_docker(host)


def test_the_sidecar_survives_restarts_of_each_container_and_a_power_cut(
    host: ContainerdMachine, db1: Node, witness: Witness
) -> None:
    start_sidecar(host, db1, witness)
    host.run(f"{SIDECAR} exec application {make_call('db1', 'deliberately')}")
    assert witness.list_bypasses() == ["app1 deliberately"], "a bypass would show"
    restart_each(host, SIDECAR, witness)
    crash(host, SIDECAR, "application")
    witness.await_calls("app1")

    crash(host, SIDECAR, "node")
    host.run(f"{SIDECAR} restart agent")
    until(lambda: "network namespace" in host.run(f"{SIDECAR} logs agent"), 30, "the agent names the cause", 1)
    assert "Traceback" not in host.run(f"{SIDECAR} logs")
    host.run(f"{SIDECAR} restart")
    witness.await_calls("app1")

    power_cycle(host)
    host.run(f"{SIDECAR} up -d")  # as the file advises
    witness.await_calls("app1")
    calls = witness.count("app1", "last")
    host.run(f"{SIDECAR} down")
    assert (witness.count("app1", "last"), states(db1)) == (calls + 1, {"app1": "left"})


def test_behind_nat_the_sidecars_agent_is_upgraded_without_losing_a_packet(
    lab: Lab, host: ContainerdMachine, db1: Node, witness: Witness
) -> None:
    Router(lab, [host])  # type: ignore[list-item]  # it has all that a router uses of a node
    start_sidecar(host, db1, witness)
    status = f"{SIDECAR} exec agent wesher status"
    assert json.loads(host.run(f"{status} --json"))["node"]["hidden"]
    host.run("echo LABEL release=next >>dist/container/Containerfile")
    host.run(f"{SIDECAR} build")
    before, ping = {*host.run("docker ps -q").split()}, db1.start_program("ping", "-n", "-i0.05", "app1")
    host.run(list_commands("compose.yaml")[-1])
    until(lambda: host.attempt(f"{status} --check").returncode == 0, 30, "the new agent is healthy", 1)
    witness.await_calls("app1")
    assert len(before - {*host.run("docker ps -q").split()}) == 1
    assert count_lost_packets(ping.stdout_text()) == 0


def test_the_host_stays_a_node_through_restarts_of_each_container_and_a_power_cut(
    host: ContainerdMachine, db1: Node, witness: Witness
) -> None:
    prepare(host, db1)
    application = shlex.join(make_application(find_mesh_name("compose.host.yaml")))
    host.start(application)
    host.run(list_commands("compose.host.yaml")[0])
    witness.await_calls("app1")
    restart_each(host, HOST, witness)
    power_cycle(host)
    await_blocking(host)
    host.start(application)
    witness.await_calls("app1")
    host.run(f"{HOST} down")
    assert states(db1) == {"app1": "left"}


def test_with_the_guides_commands_nothing_bypasses_the_mesh_in_a_restart(
    host: ContainerdMachine, db1: Node, witness: Witness
) -> None:
    node = pages.CONTAINERS.find("sudo podman run -d --name wesher-helper")
    node = node.replace("--read-only", "--read-only --volume wesher-wireguard:/run/wireguard", 1)
    wireguard_go = pages.CONTAINER_SETUPS.find("sudo podman run -d --name wesher-wireguard-go")
    host.run((wireguard_go + node).replace("podman", "docker"))
    show_key = "docker exec wesher-agent wesher key show"
    until(lambda: host.run(show_key), 30, "the node is up", 1)
    db1.write(KEY_FILE, host.run(show_key).encode())
    db1.start("--user", USERS, "--cluster-key-file", KEY_FILE, "--overlay-net", "10.70.0.0/16", "--join", host.address)
    until(lambda: "db1" in host.run("cat /etc/hosts"), 30, "db1 has a name")
    host.start(shlex.join(make_application(host.run("grep db1 /etc/hosts").split()[1])))
    witness.await_calls("app1")
    host.run("docker restart wesher-helper wesher-agent")
    witness.await_calls("app1")
