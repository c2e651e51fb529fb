"""kubernetes.yaml and kubernetes-host.yaml, whose nodes find each other through a Service. db1 joins them."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.kubernetes.cluster import Cluster
from tests.kubernetes.files import kustomize, list_commands, patch_application
from tests.kubernetes.machine import ContainerdMachine
from tests.kubernetes.witness import Witness, await_blocking, find_mesh_name, make_application
from tests.lab import Node, until
from tests.lab.mesh import KEY_FILE, USERS, states

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]


def deploy(cluster: Cluster, db1: Node, file: str, workload: str, **patches: dict[str, object]) -> None:
    cluster.desk.run(f"{list_commands('kubernetes.yaml')[0]}; cp dist/container/{file} ~/mesh")
    cluster.desk.run("sed -i '/- sidecar/d' ~/mesh/kustomization.yaml")
    kustomize(cluster, file, **patches)
    cluster.kubectl("apply -k ~/mesh")
    cluster.kubectl(f"rollout status {workload}")
    db1.inside.ip(*(f"route add 10.244.{one.number}.0/24 via {one.address}" for one in cluster.workers))
    db1.write(KEY_FILE, cluster.kubectl("get secret wesher -o jsonpath={.data.cluster-key} | base64 -d").encode())
    contact = cluster.kubectl("get pods -o jsonpath={.items[0].status.podIP}")
    db1.start("--user", USERS, "--cluster-key-file", KEY_FILE, "--overlay-net", "100.64.0.0/16", "--join", contact)


def count_fragments(cluster: Cluster, pod: str) -> int:
    names, values, *_ = map(str.split, cluster.kubectl(f"exec {pod} -c app -- cat /proc/net/snmp").splitlines())
    return int(values[names.index("FragCreates")])


def test_the_stateful_set_forms_a_mesh_that_survives_crashes_scaling_and_an_update(
    cluster: Cluster, db1: Node, witness: Witness
) -> None:
    application = make_application(find_mesh_name("kubernetes.yaml"))
    patch = patch_application(application, resources={"requests": {"cpu": "1500m"}})
    deploy(cluster, db1, "kubernetes.yaml", "statefulset/wesher", StatefulSet=patch)
    for pod in ("wesher-0", "wesher-1"):
        witness.await_calls(pod)
    assert "wesher-1" in cluster.desk.run(list_commands("kubernetes.yaml")[2])

    # `why` sends the largest packets that the tunnel takes.
    fragments = count_fragments(cluster, "wesher-0")
    assert "No step is broken" in cluster.kubectl("exec wesher-0 -c agent -- wesher why wesher-1")
    assert count_fragments(cluster, "wesher-0") == fragments

    busy = "for n in 1 2 3 4; do timeout 40 sha256sum /dev/zero & done; wait"
    cluster.kubectl(f"exec wesher-0 -c app -- sh -c '{busy}'")
    assert re.findall(r"node 'wesher-0' (joined|stopped answering)", db1.daemons[-1].stderr_text()) == ["joined"]
    assert {*cluster.kubectl("get pods -o jsonpath={..restartCount}").split()} == {"0"}

    for container, signal in (("app", "KILL"), ("agent", "KILL"), ("helper", "KILL"), ("helper", "USR2")):
        cluster.kill("wesher-0", container, signal)
        cluster.await_tunnel("wesher-0", "agent")
        witness.await_calls("wesher-0")
    assert witness.count("wesher-0", "first") == 1, "the restarted application had its names at once"

    cluster.kubectl("rollout restart statefulset/wesher")
    cluster.kubectl("rollout status statefulset/wesher")
    for pod in ("wesher-0", "wesher-1"):
        witness.await_calls(pod)
        assert witness.count(pod, "last") == 1
    cluster.kubectl("scale statefulset/wesher --replicas 1")
    until(lambda: states(db1) == {"wesher-0": "alive", "wesher-1": "left"}, 30, "the second pod has left")


def list_traces(machine: ContainerdMachine) -> str:
    return machine.run("""
        cat /etc/hosts; ip rule; ip route show table all type unreachable
        { ip link; nft list tables; } | grep -E 'wesher|wgoverlay' || true
        find /var/lib/wesher /var/lib/wesher-priv -type f || true""")


def test_the_daemon_set_survives_crashes_an_update_and_a_power_cut_and_can_be_cleaned_up(
    cluster: Cluster, db1: Node, witness: Witness
) -> None:
    before, (_, kube2) = [*map(list_traces, cluster.workers)], cluster.workers
    application = shlex.join(make_application(find_mesh_name("kubernetes-host.yaml")))
    deploy(cluster, db1, "kubernetes-host.yaml", "daemonset/wesher-host")
    kube2.start(application)
    witness.await_calls("kube2")

    pod = cluster.kubectl("get pods --field-selector spec.nodeName=kube2 -o jsonpath={.items[0].metadata.name}")
    for container in ("agent", "helper"):
        cluster.kill(pod, container)
        cluster.await_tunnel(pod, "agent")
        witness.await_calls("kube2")
    cluster.kubectl("rollout restart daemonset/wesher-host")
    cluster.kubectl("rollout status daemonset/wesher-host")
    witness.await_calls("kube2")

    until(lambda: "kube1" in kube2.run("cat /etc/hosts"), 30, "the API server's machine has a name in the mesh")
    cluster.power_cycle(kube2)
    await_blocking(kube2)
    kube2.start(application)
    witness.await_calls("kube2")

    delete, *clean_up = list_commands("kubernetes-host-cleanup.yaml")
    cluster.desk.run(delete)
    until(lambda: not cluster.list_pods(), 30, "the pods are gone", 1)
    assert states(db1) == {"kube1": "left", "kube2": "left"}
    assert "unreachable" in list_traces(kube2)
    for _ in range(2):  # the second time, there is nothing to do
        cluster.desk.run("\n".join(clean_up))
        assert [*map(list_traces, cluster.workers)] == before
    kube2.run("pkill -KILL -f [f]inish")  # the application
