# Mounts the hosts file with the nodes' names in each of the application's containers.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources: [mount.yaml]

# A wildcard fails on a list that doesn't exist, so one of wesher's containers is named in advance.
patches:
  - target: { labelSelector: wesher=sidecar }
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: { name: any }
      spec: { template: { spec: { initContainers: [name: wesher-join] } } }

replacements:
  - source: { kind: VolumeMount, name: wesher-hosts, fieldPath: spec }
    targets:
      - select: { labelSelector: wesher=sidecar }
        options: { create: true }
        fieldPaths:
          - spec.template.spec.initContainers.*.volumeMounts.[name=wesher-hosts]
          - spec.template.spec.containers.*.volumeMounts.[name=wesher-hosts]
