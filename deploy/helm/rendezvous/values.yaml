# A release runs the nodes and monitors of one region. ../README.md explains the steps.

# Nodes of different clusters refuse each other.
clusterId: rendezvous
region: local
replicas: 3

# The members of a cluster with several releases, one release per region. The list must be the same
# in all of them. Without it, the cluster has only the nodes of this release.
#   - name: rendezvous-eu-0            # the name of the pod
#     region: eu
#     host: rendezvous-eu-0.example    # where members and clients in all regions reach it
#     nonVoter: true                   # optional: it serves clients, but never votes or leads
members: []

# A Service of type LoadBalancer for each node, for members in other Kubernetes clusters. external-dns
# gives it the `host` from `members`.
memberServices:
  enabled: false
  annotations: {}

# A Secret with ca.pem, and with POD.pem and POD-key.pem for each pod. Monitors use monitor.pem and
# monitor-key.pem. The pod RELEASE-admin, backups and checks use operator.pem and operator-key.pem. If
# settings.authorization is neither audit nor enforce, they all use client.pem and client-key.pem.
tls:
  secretName: ""
  # Nodes and gateways refuse the certificates in ca.crl if the Secret has it when they start.
  # With true, they do not start without it.
  revocationList: false
  # Instead of secretName: cert-manager creates a CA for this release, and issues and renews all
  # certificates.
  certManager: false
  # Instead of both: an issuer of cert-manager that you have, such as {name: ca, kind: Issuer}.
  # Its CA must keep its key when it is renewed.
  issuerRef: {}
  # With cert-manager: the applications that get a certificate, in the Secret RELEASE-client-NAME-tls.
  clients: []
# Runs without certificates. Everybody who reaches a node can then change its data.
insecure: false

image:
  repository: rendezvous-raft
  tag: ""  # by default, the version of the chart
  digest: ""  # such as sha256:…; it replaces the tag
  pullPolicy: IfNotPresent
  pullSecrets: []

# More settings of the nodes, by their names in docs/configuration.md. Without `authorization`, a
# new release with certificates has `enforce`, and an upgrade keeps what the release has.
settings: {}
#   log_level: debug
#   timers: {profile: wan, rtt_max_ms: 160}
#   preferred_leader_regions: [eu]

storage:
  size: 10Gi
  className: ""  # by default, the one of the Kubernetes cluster

# docs/planning.md says how many requests per second this carries.
resources:
  requests: {cpu: 600m, memory: 1Gi}
  limits: {memory: 1Gi}

# Saves backups of all shards to the volume RELEASE-backups.
backups:
  schedule: ""  # such as "0 * * * *"; empty: none
  keep: 24
  size: 10Gi
  className: ""  # by default, storage.className
  # With podMonitor or prometheusRule, an alert fires when the newest backup is older.
  alertAfterHours: 25

# For all objects and pods.
commonLabels: {}
# For all pods.
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Where the platform assigns the ids, as OpenShift does, set all three to null.
podSecurityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
# For the nodes' pods. These constraints replace the default, which spreads the pods evenly over
# machines, and over zones if possible. Without a labelSelector, a constraint counts the nodes' pods.
affinity: {}
topologySpreadConstraints: []

monitors:
  replicas: 2
  # What to watch. Each entry has the settings of a `watch` table, except `group`. An entry with
  # another `region` is ignored. `rendezvous init --helm` writes this value and the next one.
  watch: []
  #   - service: post-storage
  #     probe: {kind: redis, endpoints: ["redis://:$(REDIS_PASSWORD)@redis:6379"]}
  # A Secret whose entries replace each $(NAME) in `watch`. Percent-encode them, as in a URL.
  passwordsSecret: ""

  # How monitors get access to datastores: an existing ServiceAccount, for example one with a role
  # of AWS, and the `env`, `volumeMounts` and `volumes` of a pod, for credentials and certificates.
  serviceAccountName: ""
  env: []
  #   - {name: AWS_REGION, value: eu-west-1}
  volumeMounts: []
  #   - {name: shop-ca, mountPath: /etc/shop}
  volumes: []
  #   - {name: shop-ca, configMap: {name: shop-ca}}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}

# Gateways behind the Service RELEASE-gateway, with a HorizontalPodAutoscaler. It needs the metrics
# server. With certificates, the Secret needs gateway.pem and gateway-key.pem.
gateways:
  enabled: false
  minReplicas: 2
  maxReplicas: 10
  corePercent: 60  # how much of one core a gateway should use
  resources:
    requests: {cpu: "1", memory: 256Mi}
    limits: {memory: 1Gi}

# Makes this release a further shard of the named one, with nodes only. ../shard sets it.
shardOf: ""

# Who may connect, as lists of NetworkPolicyPeer. The nodes of this release may always connect, and
# its monitors and `helm test` may always use gRPC and HTTP.
networkPolicy:
  enabled: true
  members: []  # the pods of other releases, on all ports: for example [{ipBlock: {cidr: 10.1.0.0/16}}]
  clients: []  # by default, everybody
  http: []     # health, metrics and status; by default, everybody

# These need the Prometheus operator, and a Grafana that loads dashboards from ConfigMaps.
podMonitor: false
prometheusRule: false
dashboards: false
# For example {release: kube-prometheus-stack}, if your operator selects by label.
monitoringLabels: {}

# Starts the pods without Rendezvous, so that you can repair their data.
maintenance: false
