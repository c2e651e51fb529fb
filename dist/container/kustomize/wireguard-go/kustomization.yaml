# For kernels without WireGuard. It works with the sidecar component, kubernetes.yaml and kubernetes-host.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: container.yaml
    target: { labelSelector: "wesher in (sidecar, node)" }

# Where the kernel does have WireGuard, the helper would otherwise take the interface while wireguard-go restarts.
configMapGenerator:
  - name: wesher-wireguard-go
    literals: [WESHER_WIREGUARD=userspace]
