# Three replicas of an HTTP service, here the log application, in the namespace `default`.
# README.md beside this file has the commands that create the Secret, and says what to change.
apiVersion: v1
kind: ConfigMap
metadata:
  name: log
data:
  rendezvous.toml: |
    cluster_id = "log"
    authorization = "enforce"
    snapshot_directory = true

    [[members]]
    name = "log-0"
    region = "local"
    grpc_address = "log-0.log-replicas.default.svc:7600"
    http_address = "log-0.log-replicas.default.svc:7601"
    raft_address = "log-0.log-replicas.default.svc:7602"

    [[members]]
    name = "log-1"
    region = "local"
    grpc_address = "log-1.log-replicas.default.svc:7600"
    http_address = "log-1.log-replicas.default.svc:7601"
    raft_address = "log-1.log-replicas.default.svc:7602"

    [[members]]
    name = "log-2"
    region = "local"
    grpc_address = "log-2.log-replicas.default.svc:7600"
    http_address = "log-2.log-replicas.default.svc:7601"
    raft_address = "log-2.log-replicas.default.svc:7602"
---
# For the clients of the application. It only leads to replicas that serve.
apiVersion: v1
kind: Service
metadata:
  name: log
spec:
  selector: {app.kubernetes.io/name: log}
  ports:
    - {name: service, port: 80, targetPort: service}
---
# Gives each replica a host name. They must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: log-replicas
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: log}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc}
    - {name: http, port: 7601, targetPort: http}
    - {name: raft, port: 7602, targetPort: raft}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: log
spec:
  serviceName: log-replicas
  replicas: 3
  # A new cluster begins when all replicas have found each other. Updates still replace one after
  # the other, and wait until it has caught up.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: log}
  template:
    metadata:
      labels: {app.kubernetes.io/name: log}
    spec:
      # The variables of Services could look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # preStop takes 5 s, requests in progress up to 10 s, the application 5 s, the engine 12 s.
      terminationGracePeriodSeconds: 35
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: log}}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app.kubernetes.io/name: log}}
      containers:
        # The interceptor starts the application, so both are in one image and one container.
        - name: replica
          image: rendezvous-raft:0.12.0
          args: [replicate, --, python, -m, rendezvous_raft.lab.log_app]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: RENDEZVOUS_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: RENDEZVOUS_LISTEN_ADDRESS, value: "[$(POD_IP)]:7680"}
            - {name: RENDEZVOUS_GRPC_ADDRESS, value: "[$(POD_IP)]:7600"}
            - {name: RENDEZVOUS_HTTP_ADDRESS, value: "[$(POD_IP)]:7601"}
            - {name: RENDEZVOUS_RAFT_ADDRESS, value: "[$(POD_IP)]:7602"}
            - {name: RENDEZVOUS_CONFIG, value: /etc/rendezvous/rendezvous.toml}
            # Some volumes have a directory lost+found, which does not belong to the data.
            - {name: RENDEZVOUS_DATA_DIR, value: /var/lib/rendezvous/data}
            # Snapshots of the application wait here.
            - {name: TMPDIR, value: /var/cache/rendezvous}
            - {name: RENDEZVOUS_RAFT_TLS_CA, value: /etc/rendezvous/tls/ca.pem}
            - {name: RENDEZVOUS_RAFT_TLS_CERT, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME).pem}
            - {name: RENDEZVOUS_RAFT_TLS_KEY, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME)-key.pem}
            - {name: RENDEZVOUS_GRPC_TLS_CLIENT_CA, value: /etc/rendezvous/tls/ca.pem}
            - {name: RENDEZVOUS_GRPC_TLS_CERT, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME).pem}
            - {name: RENDEZVOUS_GRPC_TLS_KEY, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME)-key.pem}
            # For `rendezvous cluster` in the pod.
            - {name: RENDEZVOUS_ENDPOINTS, value: "$(RENDEZVOUS_NAME).log-replicas.default.svc:7600"}
            - {name: RENDEZVOUS_TLS_CA, value: /etc/rendezvous/tls/ca.pem}
            - {name: RENDEZVOUS_TLS_CERT, value: /etc/rendezvous/tls/operator.pem}
            - {name: RENDEZVOUS_TLS_KEY, value: /etc/rendezvous/tls/operator-key.pem}
          ports:
            - {name: service, containerPort: 7680}
            - {name: grpc, containerPort: 7600}
            - {name: http, containerPort: 7601}
            - {name: raft, containerPort: 7602}
          # A replica that has read its files has started, whether or not it reaches the others.
          startupProbe:
            httpGet: {path: "/readyz?exclude=raft&exclude=apply_lag&exclude=halted&exclude=disk&exclude=drain&exclude=application", port: http}
            periodSeconds: 5
            failureThreshold: 360
          # The interceptor restarts the application itself, so this asks only the interceptor.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          # Services need a moment to stop sending new connections.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: settings, mountPath: /etc/rendezvous/rendezvous.toml, subPath: rendezvous.toml}
            - {name: tls, mountPath: /etc/rendezvous/tls}
            - {name: data, mountPath: /var/lib/rendezvous}
            - {name: scratch, mountPath: /var/cache/rendezvous}
      volumes:
        - {name: settings, configMap: {name: log}}
        - {name: tls, secret: {secretName: log-tls, defaultMode: 0440}}
        - {name: scratch, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: log
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: log}
