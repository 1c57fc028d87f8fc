# Three pods of a program that embeds the library, here examples/hyper_proxy.rs. They form a cluster of their own.
# docs/containers.md has the commands.
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy
data:
  cluster.toml: |
    [cluster]
    enabled = true
    seeds = ["proxy-peers:7946"]
    tls.ca = "/run/secrets/phalanx/ca.pem"
---
# The seed. A pod is ready only once it is synced, and it syncs only once it finds its peers.
apiVersion: v1
kind: Service
metadata:
  name: proxy-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: proxy }
  ports:
    - { name: cluster, port: 7946, protocol: UDP }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: proxy
spec:
  replicas: 3
  serviceName: proxy-peers
  podManagementPolicy: Parallel # an update still replaces one pod at a time
  selector:
    matchLabels: { app: proxy }
  template:
    metadata:
      labels: { app: proxy }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 45 # the hook, the open requests, and the node's stop
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: proxy
          image: registry.example/phalanx-proxy:0.3.0 # yours, from contrib/Dockerfile.proxy
          workingDir: /run/proxy
          env:
            - name: POD
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: PHALANX_ADVERTISE_ADDRESS
              valueFrom:
                fieldRef: { fieldPath: status.podIP }
            - { name: PHALANX_TLS_CERT, value: "/run/secrets/phalanx/$(POD).pem" }
            - { name: PHALANX_TLS_KEY, value: "/run/secrets/phalanx/$(POD).key" }
            - { name: PHALANX_TAGS, value: "phalanx-pod=$(POD)" } # nobody dials a pod that has left
            - { name: LISTEN, value: "0.0.0.0:8080" }
          ports:
            - { name: cluster, containerPort: 7946, protocol: UDP }
            - { name: http, containerPort: 8080 }
          readinessProbe: # the program listens only once it is synced, so an update never loses the state
            tcpSocket: { port: http }
            periodSeconds: 2
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"] # the Service learns of the pod's end only after a moment
          resources:
            requests: { cpu: 100m, memory: 64Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: run, mountPath: /run/proxy }
            - { name: config, mountPath: /run/proxy/cluster.toml, subPath: cluster.toml, readOnly: true }
            # The whole folder, because a file that is mounted by subPath is never renewed.
            - { name: certificates, mountPath: /run/secrets/phalanx, readOnly: true }
      volumes:
        - { name: run, emptyDir: {} }
        - name: config
          configMap: { name: proxy }
        - name: certificates
          secret: { secretName: proxy-certificates, defaultMode: 0440 }
---
apiVersion: v1
kind: Service
metadata:
  name: proxy
spec:
  selector: { app: proxy }
  ports:
    - { name: http, port: 80, targetPort: http }
