# Copy this directory, and list your own workloads in place of web.yaml. See docs/guides/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - web.yaml

components:
  - sidecar
  # - wireguard-go # if a machine's kernel has no WireGuard; it must come last

# wesher's options, apart from those in the token. Changing one replaces the pods.
configMapGenerator:
  - name: wesher-settings
    literals:
      - WESHER_ALLOW=none # who may connect to these pods, as in db1:8080; remove it in a mesh without an owner
      - WESHER_HOSTS_SUFFIX=mesh # a domain that the DNS doesn't answer, so that a missing name leads nowhere
      - WESHER_MTU=1370 # 80 less than the pod network's, which is 1450 with VXLAN

images:
  - { name: localhost/wesher-agent, newName: localhost/wesher-agent, newTag: latest }
  - { name: localhost/wesher-helper, newName: localhost/wesher-helper, newTag: latest }
  - { name: localhost/wesher-wireguard-go, newName: localhost/wesher-wireguard-go, newTag: latest }
