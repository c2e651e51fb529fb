# A mesh of pods that share a cluster key and find each other through a Service. To add pods to an existing mesh, follow
# docs/guides/kubernetes.md instead, which also covers the images, wireguard-go and the privileged namespace.
#
#   head -c 32 /dev/urandom | base64 | kubectl create secret generic wesher --from-file=cluster-key=/dev/stdin
#   kubectl apply -f dist/container/kubernetes.yaml
#   kubectl exec wesher-0 -c agent -- wesher status
#
# The node is named after the pod, as in wesher-0.mesh, and its overlay address is derived from that name. So this is a
# StatefulSet, whose pods keep their names. If you have a NetworkPolicy, it must allow the Service's ports.
apiVersion: v1
kind: ConfigMap
metadata:
  name: wesher
  labels: { app.kubernetes.io/name: wesher }
data:
  WESHER_JOIN: wesher
  WESHER_OVERLAY_NET: 100.64.0.0/16 # must not overlap the pod or service networks
  WESHER_HOSTS_SUFFIX: mesh # a domain that the DNS doesn't answer, so that a missing name leads nowhere
  WESHER_MTU: "1370" # 80 less than the pod network's, which is 1450 with VXLAN
---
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
  labels: { app.kubernetes.io/name: wesher, wesher: node }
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
        sysctls: [{ name: net.ipv4.ping_group_range, value: 0 2147483647 }] # for `wesher why`
        seccompProfile: { type: RuntimeDefault }
      # These start in order before the application, and stop in reverse order after it.
      initContainers:
        # The kubelet rewrites the pod's /etc/hosts whenever it starts a container, so the names go into a copy.
        - name: hosts
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          command: [cp, /etc/hosts, /names]
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: hosts, mountPath: /names }

        # The agent comes before the helper so that the helper stops first, which makes the node leave the mesh.
        - name: agent
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          envFrom: [configMapRef: { name: wesher }]
          env:
            - { name: WESHER_CLUSTER_KEY_FILE, value: /run/secrets/wesher/cluster-key }
            - { name: WESHER_STATE_DIR, value: /var/lib/wesher/state }
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
          # Only check that the daemon answers. A restart wouldn't fix anything that `status --check` reports.
          livenessProbe:
            exec: { command: [wesher, status] }
            initialDelaySeconds: 30
            periodSeconds: 60
            timeoutSeconds: 20
          resources:
            requests: { cpu: 100m, memory: 64Mi } # with less CPU, a busy application starves the agent
            limits: { memory: 512Mi }
          securityContext:
            runAsUser: 61001
            runAsGroup: 61001
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: line, mountPath: /run/wesher-priv, readOnly: true }
            - { name: run, mountPath: /run/wesher }
            - { name: state, mountPath: /var/lib/wesher }
            - { name: cluster-key, mountPath: /run/secrets/wesher, readOnly: true }
            - { name: hosts, subPath: hosts, mountPath: /etc/hosts, readOnly: true }

        - name: helper
          image: localhost/wesher-helper
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          envFrom:
            - configMapRef: { name: wesher }
            - configMapRef: { name: wesher-wireguard-go, optional: true }
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsUser: 0 # only uid 0 can have a capability (KEP 2763); without DAC_OVERRIDE it can do little
            runAsGroup: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [NET_ADMIN] }
          volumeMounts:
            - { name: line, mountPath: /run/wesher-priv }
            - { name: keys, mountPath: /var/lib/wesher-priv }
            - { name: wesher-wireguard, mountPath: /run/wireguard }
            - { name: hosts, subPath: hosts, mountPath: /etc/hosts }

        # Holds the application back until the tunnels work, but not forever, because this may be the first node.
        - name: tunnels
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "timeout 45 sh -c 'until wesher ping; do sleep 2; done' || true"]
          env:
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsUser: 61001
            runAsGroup: 61001
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: run, mountPath: /run/wesher, readOnly: true }
      containers:
        # Replace this with your own containers. Each needs the mount to resolve the nodes' names, and a uid other than
        # 61001, whose connections the helper limits.
        - name: app
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
          securityContext: { runAsUser: 65534, runAsGroup: 65534 }
          volumeMounts:
            - { name: hosts, subPath: hosts, mountPath: /etc/hosts, readOnly: true }
      volumes:
        - { name: hosts, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: line, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: run, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-wireguard, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        # With WESHER_OWNER, use volumeClaimTemplates for these two, or every new pod has to be approved again.
        - { name: state, emptyDir: {} }
        - { name: keys, emptyDir: {} }
        - { name: cluster-key, secret: { secretName: wesher, defaultMode: 0440 } }
