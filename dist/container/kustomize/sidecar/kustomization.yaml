# Makes a node of every pod of a Deployment, StatefulSet, DaemonSet or Job that has the label `wesher: sidecar`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

components: [names] # which runs first, and so only sees the application's containers

patches:
  - path: containers.yaml
    target: { labelSelector: wesher=sidecar }
