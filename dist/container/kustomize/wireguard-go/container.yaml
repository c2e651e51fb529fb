apiVersion: apps/v1
kind: Deployment # kustomize goes by the patch's target instead
metadata:
  name: any
spec:
  template:
    spec:
      initContainers:
        - name: wesher-wireguard-go
          image: localhost/wesher-wireguard-go
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          startupProbe:
            exec: { command: [test, -S, /run/wireguard/wgoverlay.sock] }
            periodSeconds: 1
            timeoutSeconds: 20
            failureThreshold: 120
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: { cpu: 100m, memory: 160Mi } # its peak under load
            limits: { memory: 512Mi }
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # It drops these and uid 0 once it has created the interface.
            capabilities: { drop: [ALL], add: [NET_ADMIN, SETGID, SETPCAP, SETUID] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: wesher-wireguard, mountPath: /run/wireguard }
            - { name: wesher-tun, mountPath: /dev/net/tun }
      volumes:
        - { name: wesher-tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
