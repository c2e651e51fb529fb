# These start in order before the application, and stop in reverse order after it. Only the first and the last mount
# the token, and both have exited by the time the application starts.
apiVersion: apps/v1
kind: Deployment # kustomize goes by the patch's target instead
metadata:
  name: any
spec:
  template:
    spec:
      initContainers:
        # The kubelet rewrites the pod's /etc/hosts whenever it starts a container, so the names go into a copy.
        - name: wesher-setup
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          command: [sh, -ec, "cp /etc/hosts /names; exec wesher join --pod --files /etc/wesher </secret/token"]
          envFrom: [configMapRef: { name: wesher-settings }]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsUser: 0 # so that the helper can write the copy
            runAsGroup: 61001 # so that the agent can read the cluster key
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: wesher-token, mountPath: /secret, readOnly: true }
            - { name: wesher-settings, mountPath: /etc/wesher }
            - { name: wesher-hosts, mountPath: /names }

        # The agent comes before the helper so that the helper stops first, which makes the node leave the mesh.
        - name: wesher-agent
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          command: [sh, -aec, ". /etc/wesher/settings; exec env --block-signal=TERM,USR2 wesher"]
          envFrom: [configMapRef: { name: wesher-settings }]
          env:
            - { name: WESHER_CLUSTER_KEY_FILE, value: /etc/wesher/cluster-key }
            # An emptyDir belongs to root, so the agent creates its own directories inside.
            - { name: WESHER_STATE_DIR, value: /var/lib/wesher/state }
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
          # Only check that the daemon answers. A restart wouldn't fix anything that `status --check` reports.
          livenessProbe:
            exec: { command: [wesher, status] }
            initialDelaySeconds: 30
            periodSeconds: 60
            timeoutSeconds: 20
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 512Mi }
          securityContext:
            runAsUser: 61001
            runAsGroup: 61001
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: wesher-settings, mountPath: /etc/wesher, readOnly: true }
            - { name: wesher-helper, mountPath: /run/wesher-priv, readOnly: true }
            - { name: wesher-agent, mountPath: /run/wesher }
            - { name: wesher-state, mountPath: /var/lib/wesher }
            - { name: wesher-hosts, subPath: hosts, mountPath: /etc/hosts, readOnly: true }

        - name: wesher-helper
          image: localhost/wesher-helper
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          command: [sh, -aec, ". /etc/wesher/settings; exec env --block-signal=TERM,USR2 wesher-privhelper"]
          envFrom:
            - configMapRef: { name: wesher-settings }
            - configMapRef: { name: wesher-wireguard-go, optional: true }
          terminationMessagePolicy: FallbackToLogsOnError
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
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: wesher-settings, subPath: settings, mountPath: /etc/wesher/settings, readOnly: true }
            - { name: wesher-helper, mountPath: /run/wesher-priv }
            - { name: wesher-keys, mountPath: /var/lib/wesher-priv }
            - { name: wesher-wireguard, mountPath: /run/wireguard }
            - { name: wesher-hosts, subPath: hosts, mountPath: /etc/hosts }

        - name: wesher-join
          image: localhost/wesher-agent
          imagePullPolicy: IfNotPresent
          command: [sh, -c, "exec wesher join --pod </secret/token"]
          envFrom: [configMapRef: { name: wesher-settings }]
          env:
            - { name: WESHER_RUNTIME_DIR, value: /run/wesher/agent }
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            runAsUser: 61003 # not the agent's, in case the pod shares its process namespace
            runAsGroup: 61001
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: wesher-token, mountPath: /secret, readOnly: true }
            - { name: wesher-helper, mountPath: /run/wesher-priv, readOnly: true }
            - { name: wesher-agent, mountPath: /run/wesher, readOnly: true }
            - { name: wesher-hosts, subPath: hosts, mountPath: /etc/hosts, readOnly: true }
      volumes:
        - { name: wesher-token, secret: { secretName: wesher-token } }
        - { name: wesher-settings, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-hosts, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-helper, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-agent, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-wireguard, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: wesher-state, emptyDir: {} }
        - { name: wesher-keys, emptyDir: {} }
