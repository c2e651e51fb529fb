# wesher as two containers in an application's pod. The node is named after the pod, and its overlay address is derived
# from that name, so this is a StatefulSet, whose pods keep their names. Run this in the application's namespace:
#
#   head -c 32 /dev/urandom | base64 | kubectl create secret generic wesher --from-file=cluster-key=/dev/stdin
#   kubectl apply -f dist/container/kubernetes.yaml
#   kubectl exec wesher-0 -c agent -- wesher status
#
# Neither container is a native sidecar (in initContainers), because both must stop together: if the agent stopped
# first, the node wouldn't leave the mesh. The kubelet starts them in the order below, and the helper's postStart hook
# holds the agent back until the socket exists.
#
# `kubectl set image pod/wesher-0 agent=…` replaces just the agent, and the tunnels stay up. Changing the StatefulSet's
# template recreates the pods, so each node leaves the mesh and joins again.
#
# The nodes' names go into the pod's /etc/hosts, which all its containers share. The kubelet rewrites that file whenever
# it starts a container, and the helper restores the names at once.
#
# The helper limits where uid 61001 can connect, so run your own containers as another user. If you give the agent
# WESHER_CLUSTER_PORT, WESHER_ROUTES or a port in WESHER_JOIN, give the helper the same.
#
# The hosts need WireGuard in their kernel. If you have a NetworkPolicy, it must allow the pods' ports 7946 (TCP and
# UDP) and 51820 (UDP).
apiVersion: v1
kind: Service
metadata:
  name: wesher
  labels: { app.kubernetes.io/name: wesher }
spec:
  clusterIP: None
  publishNotReadyAddresses: true # otherwise two nodes that start together would wait for each other forever
  selector: { app.kubernetes.io/name: wesher }
  ports:
    - { name: gossip-tcp, port: 7946, protocol: TCP }
    - { name: gossip-udp, port: 7946, protocol: UDP }
    - { name: wireguard, port: 51820, protocol: UDP }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: wesher
  labels: { app.kubernetes.io/name: wesher }
spec:
  serviceName: wesher
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: wesher }
  template:
    metadata:
      labels: { app.kubernetes.io/name: wesher }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # otherwise the Service wesher would add variables such as WESHER_PORT
      shareProcessNamespace: false
      terminationGracePeriodSeconds: 60
      securityContext:
        # Volumes can be given to a group but not to a user, and an emptyDir belongs to root. The agent therefore
        # creates its own directories inside them (WESHER_STATE_DIR, WESHER_RUNTIME_DIR).
        fsGroup: 61001
        fsGroupChangePolicy: OnRootMismatch
        supplementalGroups: []
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: helper
          image: wesher-helper
          imagePullPolicy: IfNotPresent
          env:
            - { name: WESHER_OVERLAY_NET, value: 100.64.0.0/16 } # must not overlap the pod or service networks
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
            runAsUser: 0 # only uid 0 can have a capability (KEP 2763); without DAC_OVERRIDE it can do little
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
        - name: agent
          image: wesher-agent
          imagePullPolicy: IfNotPresent
          env:
            - { name: WESHER_CLUSTER_KEY_FILE, value: /run/secrets/wesher/cluster-key }
            - { name: WESHER_STATE_DIR, value: /var/lib/wesher/state }
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
            - { name: WESHER_JOIN, value: wesher }
            - { name: WESHER_OVERLAY_NET, value: 100.64.0.0/16 } # for `wesher invite`
          ports:
            - { name: gossip-tcp, containerPort: 7946, protocol: TCP }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
            - { name: wireguard, containerPort: 51820, protocol: UDP }
          # Only check that the daemon answers. A restart wouldn't fix anything that `status --check` reports.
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
            - { name: cluster-key, mountPath: /run/secrets/wesher, readOnly: true }
        # Add your own containers here. They can reach the other nodes by name.
      volumes:
        - { name: line, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        # Use volumeClaimTemplates if the state and the node key should outlive the pod. In a mesh with an owner, where
        # both containers need WESHER_OWNER, every new pod would otherwise have to be approved again.
        - { name: state, emptyDir: { sizeLimit: 16Mi } }
        - { name: keys, emptyDir: { sizeLimit: 1Mi } }
        - { name: cluster-key, secret: { secretName: wesher, defaultMode: 0440 } }
