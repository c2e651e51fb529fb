"""docs/guides/kubernetes.md: pods that admit themselves with a token."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Final

import pytest

from tests.kubernetes.cluster import Cluster
from tests.kubernetes.files import kustomize, patch_application
from tests.kubernetes.witness import Witness, find_mesh_name, make_application, make_call
from tests.kubernetes.workshop import REGISTRY
from tests.lab import Node, pages, until
from tests.lab.mesh import start, states, status
from tests.lab.owners_computer import approve_by_keys, prepare_owner, run_owner_on, settle_owner_on
from tests.lab.terminal import SIGN, run_on_terminal

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

DB1: Final = find_mesh_name("kustomize/kustomization.yaml")
NET: Final = "10.70.0.0/16"


@pytest.fixture
def token(db1: Node, tmp_path: Path) -> str:
    """Found a mesh with an owner on db1, and return what the guide's command writes to ~/token."""
    db1.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/run/owner")
    public_key = db1.read("/run/owner.pub").decode().strip()
    start(db1, "--owner", public_key.split()[1], "--overlay-net", NET)
    until(lambda: status(db1), 10, "db1 is up")
    settle_owner_on(db1, NET)
    approve_by_keys(db1, db1)
    program = shlex.join(prepare_owner(tmp_path, db1, net=NET))
    command = pages.KUBERNETES.find("wesher-owner invite").replace("wesher-owner", program)
    session = run_on_terminal(["sh", "-c", command.replace("~/token", f"{tmp_path}/token")], {SIGN: "y"}, 60)
    assert session.status == 0, session.screen
    return (tmp_path / "token").read_text()


def store_token(cluster: Cluster, token: str) -> None:
    cluster.kubectl(f"create secret generic wesher-token --from-literal=token={token.strip()}")


def await_pods(cluster: Cluster, count: int) -> list[str]:
    cluster.kubectl("rollout status deployment/web")
    until(lambda: len(cluster.list_pods()) == count, 60, f"there are {count} pods", 1)
    return list(cluster.list_pods())


def test_the_guides_pods_are_in_the_mesh_from_first_to_last_through_scaling_and_an_update(
    empty_cluster: Cluster, db1: Node, witness: Witness, token: str
) -> None:
    cluster, desk = empty_cluster, empty_cluster.desk
    desk.write("/etc/registry.yaml", "{version: 0.1, storage: {filesystem: {}}, http: {addr: ':5000'}}")
    desk.start("docker-registry serve /etc/registry.yaml")
    desk.run(f"REGISTRY={REGISTRY}\n" + pages.KUBERNETES.find("for image") + pages.KUBERNETES.find("cp -r"))
    desk.write("~/token", token)
    desk.run(pages.KUBERNETES.find("kubectl create namespace"))
    kustomize(cluster, "web.yaml", Deployment=patch_application(make_application(DB1)))
    assert "db1" in desk.run(pages.KUBERNETES.find("kubectl -n shop apply"))
    images = cluster.kubectl("get pods -o jsonpath={..spec..image}").split()
    assert {image.partition("/")[0] for image in images} == {REGISTRY}

    first, second = await_pods(cluster, 2)
    desk.run(pages.KUBERNETES.find("kubectl -n shop scale"))
    old = await_pods(cluster, 3)
    (third,) = {*old} - {first, second}
    cluster.await_tunnel(first, "wesher-agent", second)
    cluster.kubectl(f"exec {first} -c app -- {make_call('db1', 'deliberately')}")
    assert witness.list_bypasses() == [f"{first} deliberately"], "a bypass would show"

    names = cluster.kubectl(f"logs {third} -c app").split()
    assert {f"{first}.mesh", f"{second}.mesh"} <= {*names}, "the new pod's application started with all the names"

    cluster.kubectl("scale deployment/web --replicas 2")
    cluster.kubectl("rollout restart deployment/web")
    new = await_pods(cluster, 2)
    for pod in new:
        witness.await_calls(pod)
    assert [(witness.count(pod, "first"), witness.count(pod, "last")) for pod in old] == [(1, 1)] * 3
    assert [witness.count(pod, "first") for pod in new] == [1, 1]
    assert {name: state for name, state in states(db1).items() if state != "left"} == dict.fromkeys(new, "alive")
    assert {*cluster.kubectl("get pods -o jsonpath={..restartCount}").split()} == {"0"}


def test_a_pod_keeps_the_token_to_itself_and_survives_each_crash_and_a_power_cut(
    cluster: Cluster, db1: Node, witness: Witness, token: str
) -> None:
    store_token(cluster, token)
    cluster.kubectl("cordon kube1")
    cluster.desk.run("sed -i 's/replicas: 2/replicas: 1/' ~/mesh/web.yaml")
    cluster.desk.run("echo '      securityContext: {fsGroup: 2000}' >>~/mesh/web.yaml")
    kustomize(cluster, "web.yaml", Deployment=patch_application(make_application(DB1)))
    cluster.kubectl("apply -k ~/mesh")
    (pod,) = await_pods(cluster, 1)
    witness.await_calls(pod)
    knock = db1.run("timeout", "2", "bash", "-c", f"</dev/tcp/{pod}/8080", check=False)
    assert knock.returncode == 124, "the pod's access rules drop what its kernel would refuse"

    containers = ("app", "wesher-agent", "wesher-helper", "wesher-wireguard-go")
    search = f"grep -rlsF -D skip -e {token[20:60]} /secret /etc /run /var/lib /proc/self/environ"
    for container in containers:
        assert cluster.kubectl(f"exec {pod} -c {container} -- sh -c '{search}; echo done'") == "done\n"
    for container in containers:
        cluster.kill(pod, container)
        cluster.await_tunnel(pod, "wesher-agent")
        witness.await_calls(pod)
    assert witness.count(pod, "first") == 2, "the restarted application had its names at once"

    cluster.power_cycle(cluster.workers[1])
    witness.await_calls(pod)
    assert witness.count(pod, "first") == 3


def apply_job(cluster: Cluster, name: str) -> None:
    """Its pod has a security context and an init container of its own."""
    init, main = (
        {"name": word, "image": "localhost/wesher-agent", "imagePullPolicy": "Never"}
        | {"command": shlex.split(make_call(DB1, word))}
        for word in ("first", "last")
    )
    user = {"runAsUser": 1000, "runAsNonRoot": True, "fsGroup": 2000}
    pod = {"restartPolicy": "Never", "securityContext": user, "initContainers": [init], "containers": [main]}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "labels": {"wesher": "sidecar"}}}
    cluster.desk.write("~/mesh/job.yaml", json.dumps({**job, "spec": {"backoffLimit": 0, "template": {"spec": pod}}}))
    kustomize(cluster, "job.yaml")
    cluster.kubectl("apply -k ~/mesh")


def await_end(cluster: Cluster) -> tuple[str, str]:
    """Return the name and the final phase of the only pod."""
    query = "get pods -o jsonpath={..phase}"
    until(lambda: cluster.kubectl(query) in ("Succeeded", "Failed"), 90, "the pod has exited", 1)
    (pod,) = cluster.list_pods()
    return pod, cluster.kubectl(query)


@pytest.mark.parametrize("has_owner", [True, False], ids=["owned", "open"])
def test_a_job_completes_and_leaves(
    cluster: Cluster, db1: Node, witness: Witness, has_owner: bool, request: pytest.FixtureRequest
) -> None:
    if has_owner:
        store_token(cluster, request.getfixturevalue("token"))
    else:
        start(db1, "--overlay-net", NET, "--hosts-suffix", "lab")
        until(lambda: status(db1), 10, "db1 is up")
        store_token(cluster, db1.wesher("invite").stdout)
        cluster.desk.run("sed -i /WESHER_ALLOW/d ~/mesh/kustomization.yaml")
    apply_job(cluster, "web-backup")
    pod, phase = await_end(cluster)
    assert (phase, witness.count(pod, "first"), witness.count(pod, "last")) == ("Succeeded", 1, 1)
    assert states(db1) == {pod: "left"}


def test_with_a_revoked_token_the_application_never_starts_and_kubectl_says_why(
    cluster: Cluster, db1: Node, token: str
) -> None:
    store_token(cluster, token)
    run_owner_on(db1, "revoke", "web-*", "--yes").check_returncode()
    apply_job(cluster, "web-backup")
    pod, phase = await_end(cluster)
    assert (phase, *cluster.read_container(pod, "first")["state"]) == ("Failed", "waiting")
    assert "revoked" in cluster.desk.run(pages.KUBERNETES.find("kubectl describe"))
