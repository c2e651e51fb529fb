# Removes what kubernetes-host.yaml leaves on each machine: the blocking routes, the agent's firewall, the cluster key and
# the node key. If you have changed the images, WESHER_INTERFACE or the choice of machines there, do the same here.
#
#   kubectl delete -f dist/container/kubernetes-host.yaml
#   kubectl apply -f dist/container/kubernetes-host-cleanup.yaml
#   kubectl rollout status daemonset/wesher-host-cleanup
#   kubectl delete -f dist/container/kubernetes-host-cleanup.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: wesher-host-cleanup
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: wesher-host-cleanup }
  template:
    metadata:
      labels: { app.kubernetes.io/name: wesher-host-cleanup }
    spec:
      hostNetwork: true
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations: [{ operator: Exists }]
      securityContext:
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity: # wait until the machine's node is gone
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              namespaceSelector: {}
              labelSelector:
                matchLabels: { app.kubernetes.io/name: wesher-host }
      initContainers:
        - name: cleanup
          image: localhost/wesher-helper
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - |
              wesher leave || [ $? = 3 ] # nothing was blocked
              rm -rf /var/lib/wesher/* "$WESHER_KEY_DIR"
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [NET_ADMIN, DAC_OVERRIDE] } # the state belongs to the agent's user
          volumeMounts:
            - { name: state, mountPath: /var/lib/wesher }
            - { name: keys, mountPath: /var/lib/wesher-priv }
            - { name: hosts, mountPath: /etc/hosts }
      containers:
        - name: done # a DaemonSet's pod has to keep running
          image: localhost/wesher-helper
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
          securityContext:
            runAsUser: 65534
            runAsGroup: 65534
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
      volumes:
        - { name: state, hostPath: { path: /var/lib/wesher, type: DirectoryOrCreate } }
        - { name: keys, hostPath: { path: /var/lib/wesher-priv, type: DirectoryOrCreate } }
        - { name: hosts, hostPath: { path: /etc/hosts, type: File } }
