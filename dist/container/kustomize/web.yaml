# An example of a workload. Only the label `wesher: sidecar` has to do with wesher.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  labels: { wesher: sidecar }
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: web }
  template:
    metadata:
      labels: { app.kubernetes.io/name: web }
    spec:
      automountServiceAccountToken: false
      containers:
        - name: app
          image: localhost/wesher-agent # only for its shell
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
          securityContext: { runAsUser: 65534, runAsGroup: 65534 }
