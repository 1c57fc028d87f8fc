# Three HAProxies, each with an agent that joins an existing fleet by a group token. Needs Kubernetes 1.29 or newer.
# docs/containers.md has the commands and the limits.
apiVersion: v1
kind: ConfigMap
metadata:
  name: phalanx-edge
data:
  agent.toml: |
    [cluster]
    enabled = true
    state-dir = "/var/lib/phalanx"
    tls.token-file = "/run/secrets/phalanx/token"
    tls.crl-required = true
    roles = "enforce"  # as in the rest of the fleet

    [agent]
    ready-file = "/run/phalanx/ready"
    min-ready = "50%"
    backend-networks = ["10.1.1.0/24", "10.2.1.0/24"]  # yours
    metrics = "0.0.0.0:9946"

    [haproxy]
    socket = "/run/haproxy/admin.sock"
    master = "/run/haproxy/master.sock"
    config = "/etc/phalanx/haproxy.cfg"
  haproxy.cfg: |
    global
        maxconn 4000
        hard-stop-after 15s  # HAProxy must end within the pod's grace period, or the node is lost
        stats socket /run/haproxy/admin.sock mode 660 level admin
        server-state-file /run/haproxy/haproxy.state
    defaults
        mode http
        timeout connect 5s
        timeout client 50s
        timeout server 50s
        load-server-state-from-file global
    frontend front
        bind :8080
        default_backend web
    frontend started
        bind :8081
        monitor-uri /started
        monitor fail if { nbsrv(web) eq 0 }
    # The agent fills the slots from the shared list, so a new pod never uses a drained backend.
    backend web
        server-template slot 1-50 unused.invalid:80 init-addr last,127.0.0.1 check disabled
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: phalanx-edge
spec:
  replicas: 3
  selector:
    matchLabels: { app: phalanx-edge }
  template:
    metadata:
      labels: { app: phalanx-edge }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # the agent would take variables such as PHALANX_EDGE_PORT for settings
      shareProcessNamespace: true # a drain must see HAProxy's processes: see docs/containers.md
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # or a persistent volume would open the key to the group
        seccompProfile: { type: RuntimeDefault }
        runAsUser: 10001
        runAsGroup: 10001
      initContainers:
        # A sidecar: it starts before HAProxy and stops after it.
        - name: agent
          restartPolicy: Always
          image: registry.example/phalanx:0.3.0 # yours, from contrib/Dockerfile
          command: [phalanx, agent]
          env:
            - { name: PHALANX_SOCKET, value: /run/phalanx/agent.sock }
            - name: PHALANX_ADVERTISE_ADDRESS
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - { name: PHALANX_TAGS, value: "phalanx-pod=$(POD)" } # nobody dials or lists a pod that has left
          ports:
            - { name: cluster, containerPort: 7946, protocol: UDP }
            - { name: metrics, containerPort: 9946 }
          startupProbe: # HAProxy starts once its state file has the fleet's drains
            exec:
              command: [test, -e, /run/phalanx/ready]
            periodSeconds: 1
            timeoutSeconds: 6
            failureThreshold: 120
          resources:
            requests: { cpu: 50m, memory: 64Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/phalanx, readOnly: true }
            - { name: token, mountPath: /run/secrets/phalanx, readOnly: true }
            - { name: state, mountPath: /var/lib/phalanx }
            - { name: control, mountPath: /run/phalanx }
            - { name: haproxy, mountPath: /run/haproxy }
      containers:
        - name: haproxy
          image: haproxy:3.2
          command: [haproxy, -W, -db, -S, "/run/haproxy/master.sock,mode,660", -f, /etc/phalanx/haproxy.cfg]
          ports:
            - { name: http, containerPort: 8080 }
          startupProbe:
            httpGet: { path: /started, port: 8081 }
            periodSeconds: 2
            failureThreshold: 150
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"] # the Service learns of the pod's end only after a moment
          resources:
            requests: { cpu: 100m, memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            # Another user cannot read the agent's key and token through the shared /proc.
            runAsUser: 10002
          volumeMounts:
            - { name: config, mountPath: /etc/phalanx, readOnly: true }
            - { name: haproxy, mountPath: /run/haproxy }
      volumes:
        - name: config
          configMap: { name: phalanx-edge }
        - name: token
          secret: { secretName: phalanx-token, defaultMode: 0440 }
        - { name: state, emptyDir: {} }
        - { name: control, emptyDir: { medium: Memory } } # so that no ready file survives a reboot
        - { name: haproxy, emptyDir: {} }
---
apiVersion: v1
kind: Service
metadata:
  name: phalanx-edge
spec:
  selector: { app: phalanx-edge }
  ports:
    - { name: http, port: 80, targetPort: http }
