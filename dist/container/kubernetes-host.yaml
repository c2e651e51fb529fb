# Makes every machine of a Kubernetes cluster a node: the pods of this DaemonSet share their host's network and
# /etc/hosts. See kubernetes.yaml for the cluster key, and docs/guides/kubernetes.md for the images, wireguard-go and the
# privileged namespace.
#
#   kubectl apply -f dist/container/kubernetes-host.yaml
#
# wesher uses the host's ports 7946 (TCP and UDP) and 51820 (UDP). If something else has 7946, as MetalLB's speaker
# does, set WESHER_CLUSTER_PORT. The state is kept in the host's /var/lib/wesher and /var/lib/wesher-priv.
#
# A stopping pod can't tell a deletion from an update, so it leaves the state in place and the other nodes' addresses
# blocked. To remove those too, see kubernetes-host-cleanup.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  name: wesher-host
  labels: { app.kubernetes.io/name: wesher-host }
data:
  WESHER_JOIN: wesher-host
  WESHER_OVERLAY_NET: 100.64.0.0/16 # must not overlap the pod or service networks
  # Without a suffix, the API server's name would lead into the mesh, which only the kubelet can start after a power cut.
  # It is only added to host names without a dot, and the other machines get no name.
  WESHER_HOSTS_SUFFIX: mesh
---
apiVersion: v1
kind: Service
metadata:
  name: wesher-host
  labels: { app.kubernetes.io/name: wesher-host }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: wesher-host }
  ports:
    - { name: gossip-tcp, port: 7946, protocol: TCP }
    - { name: gossip-udp, port: 7946, protocol: UDP }
    - { name: wireguard, port: 51820, protocol: UDP }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: wesher-host
  labels: { app.kubernetes.io/name: wesher-host, wesher: node }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: wesher-host }
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1 } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: wesher-host }
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      hostPID: false
      hostIPC: false
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: false
      terminationGracePeriodSeconds: 60
      tolerations: [{ operator: Exists }]
      securityContext:
        fsGroup: 61001
        fsGroupChangePolicy: OnRootMismatch
        supplementalGroups: []
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # The host's directory belongs to root, and fsGroup doesn't change that, so hand it to the agent's user.
        - name: state
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "[ ! -O /var/lib/wesher ] || { chmod 0700 /var/lib/wesher; chown 61001:61001 /var/lib/wesher; }"]
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            procMount: Default
            capabilities: { drop: [ALL], add: [CHOWN] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: state, mountPath: /var/lib/wesher }
        # As a sidecar, the agent stops after the helper, which makes the node leave the mesh.
        - name: agent
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          envFrom: [configMapRef: { name: wesher-host }]
          env:
            - { name: WESHER_CLUSTER_KEY_FILE, value: /run/secrets/wesher/cluster-key }
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
          livenessProbe:
            exec: { command: [wesher, status] }
            initialDelaySeconds: 30
            periodSeconds: 60
            timeoutSeconds: 20
          readinessProbe: # so that an update stops at the first machine on which wesher can't start
            exec: { command: [wesher, status] }
            periodSeconds: 30
            timeoutSeconds: 20
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 512Mi }
          securityContext:
            runAsUser: 61001
            runAsGroup: 61001
            runAsNonRoot: true
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            procMount: Default
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: line, mountPath: /run/wesher-priv, readOnly: true }
            - { name: run, mountPath: /run/wesher }
            - { name: state, mountPath: /var/lib/wesher }
            - { name: hosts, mountPath: /etc/hosts, readOnly: true }
            - { name: cluster-key, mountPath: /run/secrets/wesher, readOnly: true }
      containers:
        - name: helper
          image: localhost/wesher-helper
          imagePullPolicy: IfNotPresent
          envFrom:
            - configMapRef: { name: wesher-host }
            - configMapRef: { name: wesher-wireguard-go, optional: true }
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            procMount: Default
            capabilities: { drop: [ALL], add: [NET_ADMIN] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: line, mountPath: /run/wesher-priv }
            - { name: keys, mountPath: /var/lib/wesher-priv }
            - { name: wesher-wireguard, mountPath: /run/wireguard }
            - { name: hosts, mountPath: /etc/hosts }
      volumes:
        - { name: line, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-wireguard, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: state, hostPath: { path: /var/lib/wesher, type: DirectoryOrCreate } }
        - { name: keys, hostPath: { path: /var/lib/wesher-priv, type: DirectoryOrCreate } }
        - { name: hosts, hostPath: { path: /etc/hosts, type: File } }
        - { name: cluster-key, secret: { secretName: wesher, defaultMode: 0440 } }
