# Makes every machine of a Kubernetes cluster a node: the pods of this DaemonSet share their host's network and
# /etc/hosts. See kubernetes.yaml for the cluster key, the start and stop order, and comments on the fields.
#
#   kubectl apply -f dist/container/kubernetes-host.yaml
#
# wesher uses the host's ports 7946 (TCP and UDP) and 51820 (UDP). If something else has 7946, as MetalLB's speaker
# does, set WESHER_CLUSTER_PORT in both containers. Nodes find each other through the headless Service wesher-host. The
# state is kept in the host's /var/lib/wesher, so a new pod keeps its overlay address, and with WESHER_OWNER the node key
# is kept in /var/lib/wesher-priv.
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
  labels: { app.kubernetes.io/name: wesher-host }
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
          image: wesher-agent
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
      containers:
        - name: helper
          image: wesher-helper
          imagePullPolicy: IfNotPresent
          env:
            - { name: WESHER_OVERLAY_NET, value: 100.64.0.0/16 }
          lifecycle:
            postStart:
              exec: { command: [sh, -c, 'until [ -S "$WESHER_LISTEN" ]; do sleep 0.1; done'] }
          readinessProbe:
            exec: { command: [sh, -c, '[ -S "$WESHER_LISTEN" ]'] }
            periodSeconds: 30
          resources:
            requests: { cpu: 10m, memory: 64Mi }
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
            - { name: hosts, mountPath: /etc/hosts }
        - name: agent
          image: wesher-agent
          imagePullPolicy: IfNotPresent
          env:
            - { name: WESHER_CLUSTER_KEY_FILE, value: /run/secrets/wesher/cluster-key }
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
            - { name: WESHER_JOIN, value: wesher-host }
            - { name: WESHER_OVERLAY_NET, value: 100.64.0.0/16 } # for `wesher invite`
          livenessProbe:
            exec: { command: [wesher, status] }
            initialDelaySeconds: 30
            periodSeconds: 60
            timeoutSeconds: 20
          readinessProbe:
            exec: { command: [wesher, status] }
            periodSeconds: 30
            timeoutSeconds: 20
          resources:
            requests: { cpu: 10m, memory: 64Mi }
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
      volumes:
        - { name: line, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: state, hostPath: { path: /var/lib/wesher, type: DirectoryOrCreate } }
        - { name: keys, hostPath: { path: /var/lib/wesher-priv, type: DirectoryOrCreate } }
        - { name: hosts, hostPath: { path: /etc/hosts, type: File } }
        - { name: cluster-key, secret: { secretName: wesher, defaultMode: 0440 } }
