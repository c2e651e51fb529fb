"""One LAN with a DNS server and a cluster for the whole run, and a fresh db1 for each test."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import pytest

from tests.deploy.machine import SUITES, MachineFactory
from tests.kubernetes.cluster import Cluster
from tests.kubernetes.machine import TOOLS
from tests.kubernetes.witness import Witness
from tests.kubernetes.workshop import Workshop
from tests.lab import Lab, Node, pages
from tests.lab.ci import needs
from tests.lab.mesh import move, rename

_DB1: Final = "192.168.77.100"

_COREFILE: Final = f""". {{
  hosts /dev/null {{
    {_DB1} db1.lan db1.example.com
    192.168.77.101 kube1.lan
    192.168.77.102 kube2.lan
    192.168.77.103 desk.lan
    fallthrough
  }}
  file /run/zone
}}
"""


@pytest.fixture(scope="session")
def workshop() -> Iterator[Workshop]:
    needs((TOOLS / "complete").exists(), "Kubernetes: dist/test.sh installs it if there is micromamba")
    with MachineFactory(SUITES[0]) as factory:
        yield Workshop(factory)


@pytest.fixture(scope="session")
def lab(workshop: Workshop) -> Iterator[Lab]:
    with Lab(1) as made:
        (resolver,) = made.nodes
        resolver.inside.ip("route add default dev eth0")
        resolver.write("/run/Corefile", _COREFILE.encode())
        resolver.write("/run/zone", b". 30 IN SOA lab. lab. 1 30 30 30 30\n")  # so that other names don't exist
        resolver.start_program(f"{TOOLS}/bin/coredns", "-conf", "/run/Corefile")
        yield made


@pytest.fixture
def db1(lab: Lab) -> Iterator[Node]:
    node = lab.add_node()
    rename(node, "db1")
    node.inside.ip("link set eth0 address 02:00:00:00:02:64")  # the workers remember the last test's
    move(node, _DB1)
    node.inside.ip("route add default dev eth0")
    yield node
    print(lab.report())
    lab.lan.ip(f"link delete {node.port}")
    node.close()
    lab.nodes.remove(node)


@pytest.fixture
def witness(db1: Node) -> Iterator[Witness]:
    """Fail the test if any call has bypassed the mesh, except one that was meant to."""
    made = Witness(db1)
    yield made
    assert [call for call in made.list_bypasses() if not call.endswith(" deliberately")] == []


@pytest.fixture(scope="session")
def shared_cluster(workshop: Workshop, lab: Lab) -> Iterator[Cluster]:
    with (
        workshop.make_machine(lab, "kube1", 101) as kube1,
        workshop.make_machine(lab, "kube2", 102) as kube2,
        workshop.run_docker_machine(lab, "desk", 103) as desk,
    ):
        made = Cluster(desk, kube1, kube2, workshop.images)
        made.kubectl("config set-context --current --namespace shop")
        yield made


@pytest.fixture
def empty_cluster(shared_cluster: Cluster, witness: Witness) -> Iterator[Cluster]:
    """The witness is still listening while the test's pods are deleted."""
    yield shared_cluster
    print(shared_cluster.describe())
    shared_cluster.desk.run("kubectl delete namespace shop --ignore-not-found; kubectl uncordon kube1; rm -rf ~/mesh")


@pytest.fixture
def cluster(empty_cluster: Cluster) -> Cluster:
    """Return the cluster with the guide's namespace, and a copy of the kustomization in ~/mesh."""
    create, label, *_ = pages.KUBERNETES.find("kubectl create namespace").splitlines()
    empty_cluster.desk.run(f"{create}; {label}; cp -r dist/container/kustomize ~/mesh")
    return empty_cluster
