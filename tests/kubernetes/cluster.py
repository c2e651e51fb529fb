"""A cluster of two machines, with kube-proxy, CoreDNS, and a pod network that has Flannel's MTU and masquerading.

kube1 also runs the control plane, which the kubelets reach by that name. Pod Security enforces `baseline` in every
namespace that doesn't say otherwise.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from tests.kubernetes.machine import RESOLVER, ContainerdMachine
from tests.kubernetes.workshop import REGISTRY
from tests.lab import until

_PODS: Final = "10.244.0.0/16"

_CREDENTIALS: Final = "--kubeconfig /root/.kube/config"
_KUBECONFIG: Final = """
apiVersion: v1
kind: Config
clusters: [{name: lab, cluster: {server: "https://kube1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: lab}}]
contexts: [{name: lab, context: {cluster: lab, user: admin}}]
current-context: lab
"""
_ADMISSION: Final = """
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: PodSecurity
    configuration:
      {apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration,
       defaults: {enforce: baseline}}
"""
# It caches for as long as kubeadm's.
_COREFILE: Final = f""". {{
  kubernetes cluster.local {{
    kubeconfig /root/.kube/config lab
    ttl 30
  }}
  forward . {RESOLVER}
  cache 30
}}
"""
_CONTAINERD: Final = f"""
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
restrict_oom_score_adj = true # the host may lack CAP_SYS_RESOURCE
disable_apparmor = true # it would load its profile into the host's kernel
cni.bin_dir = "/usr/lib/cni"
registry.mirrors."{REGISTRY}".endpoint = ["http://{REGISTRY}"]
"""
_KUBELET: Final = """
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
clusterDNS: [{dns}]
clusterDomain: cluster.local
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: {oom_score}
imageGCHighThresholdPercent: 100 # the images can't be pulled again
evictionHard: {{memory.available: 100Mi}}
"""


class Cluster:
    """`desk` is the administrator's machine, which has kubectl."""

    def __init__(
        self, desk: ContainerdMachine, kube1: ContainerdMachine, kube2: ContainerdMachine, images: Path
    ) -> None:
        self.desk = desk
        self.workers = (kube1, kube2)
        for machine in (desk, *self.workers):
            machine.write("/root/.kube/config", _KUBECONFIG)
        self._start_control_plane(kube1)
        for worker in self.workers:
            self._start_worker(worker)
            worker.run(f"ctr -n k8s.io images import {images}")
        until(lambda: self.kubectl("wait --for=condition=Ready node/kube1 node/kube2"), 60, "the kubelets are ready", 1)

    def kubectl(self, arguments: str) -> str:
        return self.desk.run(f"kubectl {arguments}")

    def list_pods(self) -> dict[str, Any]:
        return {pod["metadata"]["name"]: pod for pod in json.loads(self.kubectl("get pods -o json"))["items"]}

    def read_container(self, pod: str, name: str) -> Any:
        status = self.list_pods()[pod]["status"]
        containers = (*status["initContainerStatuses"], *status["containerStatuses"])
        by_name = {container["name"]: container for container in containers}
        return by_name[name]

    def kill(self, pod: str, container: str, signal: str = "KILL") -> None:
        """Signal a container's first process, and wait until the kubelet has started another."""
        until(lambda: self.read_container(pod, container)["started"], 60, f"{container} runs", 1)
        before = self.read_container(pod, container)
        host = self.list_pods()[pod]["spec"]["nodeName"]
        worker = next(machine for machine in self.workers if machine.name == host)
        worker.run(f"ctr -n k8s.io tasks kill --signal {signal} {before['containerID'].removeprefix('containerd://')}")

        def is_back() -> bool:
            now = self.read_container(pod, container)
            return bool(now["started"] and now["restartCount"] > before["restartCount"])

        until(is_back, 60, f"{container} is back", 1)

    def await_tunnel(self, pod: str, agent: str, peer: str = "db1") -> None:
        """Calls prove less than this, because the tunnels outlive a killed agent or helper."""
        until(lambda: self.kubectl(f"exec {pod} -c {agent} -- wesher ping {peer}"), 60, f"{pod} reaches {peer}", 1)

    def power_cycle(self, worker: ContainerdMachine) -> None:
        worker.cut_power()
        worker.boot()
        self._start_worker(worker)

    def describe(self) -> str:
        """Return what explains a failed test."""
        script = """
            kubectl get pods -o wide
            kubectl get events --field-selector type=Warning
            for pod in $(kubectl get pods -o name); do
              kubectl logs $pod --all-containers --ignore-errors --prefix --tail 15
            done"""
        return self.desk.attempt(script).stdout

    def _start_control_plane(self, machine: ContainerdMachine) -> None:
        machine.write("/etc/tokens", "lab,admin,admin,system:masters\n")
        machine.write("/etc/admission.yaml", _ADMISSION)
        machine.write("/etc/Corefile", _COREFILE)
        machine.run("openssl genrsa -out /etc/accounts.key 2048")
        machine.start("etcd --data-dir /run/etcd --log-level error --unsafe-no-fsync")
        machine.start(
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --service-cluster-ip-range 10.96.0.0/16 "
            f"--advertise-address {machine.address} --token-auth-file /etc/tokens --authorization-mode RBAC "
            "--admission-control-config-file /etc/admission.yaml --kubelet-preferred-address-types InternalIP "
            "--service-account-issuer https://lab --service-account-key-file /etc/accounts.key "
            "--service-account-signing-key-file /etc/accounts.key"
        )
        until(lambda: self.kubectl("get --raw /readyz"), 60, "the API server is ready", 1)
        for program in ("kube-controller-manager", "kube-scheduler"):
            machine.start(f"{program} {_CREDENTIALS} --leader-elect=false --secure-port 0")
        machine.start("coredns -conf /etc/Corefile")

    def _start_worker(self, worker: ContainerdMachine) -> None:
        (other,) = (machine for machine in self.workers if machine is not worker)
        worker.run(f"""
            sysctl -q net.ipv4.ip_forward=1
            ip route add 10.244.{other.number}.0/24 via {other.address}
            iptables -t nat -A POSTROUTING -s {_PODS} ! -d {_PODS} -j MASQUERADE --random-fully""")

        addresses = {"type": "host-local", "subnet": f"10.244.{worker.number}.0/24"}
        bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "mtu": 1450, "ipam": addresses}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
        oom_score = int(Path("/proc/self/oom_score_adj").read_text())
        worker.write("/etc/cni/net.d/pods.conflist", json.dumps(network))
        worker.write("/etc/containerd/config.toml", _CONTAINERD)
        worker.write("/etc/kubelet.yaml", _KUBELET.format(dns=self.workers[0].address, oom_score=oom_score))

        worker.start("containerd")
        until(lambda: worker.run("ctr version"), 30, "containerd is up")
        worker.start(f"kubelet {_CREDENTIALS} --config /etc/kubelet.yaml --node-ip {worker.address}")
        worker.start(
            f"kube-proxy {_CREDENTIALS} --cluster-cidr {_PODS} --oom-score-adj {oom_score} --conntrack-max-per-core 0"
        )
