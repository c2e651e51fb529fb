# kustomize can only copy a value from a resource. This one never reaches the cluster.
apiVersion: wesher.invalid/v1
kind: VolumeMount
metadata:
  name: wesher-hosts
  annotations: { config.kubernetes.io/local-config: "true" }
spec: { name: wesher-hosts, subPath: hosts, mountPath: /etc/hosts, readOnly: true }
