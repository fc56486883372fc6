{{- if not (or (include "rendezvous.hasTls" .) .Values.insecure) }}
{{- fail "tls.secretName: name a Secret with certificates, or set insecure=true to try Rendezvous without them. With cert-manager, set tls.certManager=true" }}
{{- end }}
{{- if and .Values.tls.secretName .Values.tls.issuerRef }}
{{- fail "tls.issuerRef: set either this value or tls.secretName" }}
{{- end }}
{{- if and .Values.tls.certManager (or .Values.tls.secretName .Values.tls.issuerRef) }}
{{- fail "tls.certManager: creates a new CA, so it excludes tls.secretName and tls.issuerRef" }}
{{- end }}
{{- if .Values.tls.revocationList }}
{{- $name := required "tls.revocationList: needs certificates; set tls.secretName" .Values.tls.secretName }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace $name }}
{{- if and $secret (not (dig "data" "ca.crl" "" $secret)) }}
{{- fail (printf "tls.revocationList: add ca.crl to the Secret %s, or no node can start" $name) }}
{{- end }}
{{- end }}
{{- if and .Values.shardOf .Values.members }}
{{- fail "shardOf: a cluster with `members` spans several releases, and so must each of its shards; install them as further clusters" }}
{{- end }}
{{- $members := include "rendezvous.members" . | fromJson }}
{{- $hasVoter := false }}
{{- range $members.all }}{{ if not .nonVoter }}{{ $hasVoter = true }}{{ end }}{{ end }}
{{- if not $hasVoter }}
{{- fail "members: every entry has nonVoter: true, but one must vote" }}
{{- end }}
{{- with and .Values.tls.secretName (lookup "v1" "Secret" .Release.Namespace .Values.tls.secretName) }}
{{- $secret := . }}
{{- range $members.own }}
{{- if and $.Release.IsUpgrade (not (dig "data" (printf "%s.pem" .name) "" $secret)) }}
{{- fail (printf "tls.secretName: add %[1]s.pem and %[1]s-key.pem to the Secret, or that node cannot start" .name) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $name, $address := .Values.settings }}
{{- if and (hasPrefix "compat" (lower $name)) (hasSuffix "address" (lower $name)) (gt (int $.Values.replicas) 1) (not (regexMatch `^([0.]+|\[::1?\]|127[0-9.]+|localhost):` (toString $address))) }}
{{- fail (printf "settings.%s: applies to every pod, but only one can have %v; use the host [::] for each pod's own addresses" $name $address) }}
{{- end }}
{{- end }}
{{- $size := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "storageSize" .Values.storage.size }}
{{- if and (ne $size .Values.storage.size) (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) }}
{{- fail (printf "storage.size: Kubernetes cannot change it in a StatefulSet. Enlarge each claim data-%[1]s-N, run `kubectl delete statefulset %[1]s --cascade=orphan`, which keeps the pods, and repeat this command" .Release.Name) }}
{{- end }}
{{- $scheme := include "rendezvous.scheme" . }}
{{- $settings := include "rendezvous.settings" . | fromJson }}
{{- $selector := include "rendezvous.selector" (list . "node") }}
# Pods read this when they start, and the next upgrade compares its values with it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
data:
  members: {{ toJson $settings.members | quote }}
  endpoints: {{ include "rendezvous.endpoints" . | quote }}
  storageSize: {{ quote .Values.storage.size }}
  maintenance: {{ quote .Values.maintenance }}
  # Upgrades and shards keep this `authorization`. The check skips a release without this key.
  rendezvous.toml: |
    {{- pick $settings "cluster_id" "authorization" | toToml | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # A new cluster begins when all nodes have found each other, so they must start at the same time.
  # Updates still replace one node after the other, and wait until it is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      {{- include "rendezvous.podMetadata" (list . "node" (include "rendezvous.settingsAnnotation" . | fromJson)) | nindent 6 }}
    spec:
      {{- include "rendezvous.podSpec" . | nindent 6 }}
      # preStop takes up to 315 s, and the node needs up to 12 s beside drain_timeout_s.
      terminationGracePeriodSeconds: {{ add 330 (.Values.settings.drain_timeout_s | default 10) }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ mergeOverwrite (dict "labelSelector" (.labelSelector | default (dict "matchLabels" (fromJson $selector)))) . | toJson }}
        {{- else }}
        - {{- include "rendezvous.spread" (list . "node" "topology.kubernetes.io/zone" "ScheduleAnyway") | nindent 10 }}
        - {{- include "rendezvous.spread" (list . "node" "kubernetes.io/hostname" "DoNotSchedule") | nindent 10 }}
        {{- end }}
      containers:
        - name: node
          {{- include "rendezvous.container" . | nindent 10 }}
          env:
            - name: RENDEZVOUS_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RENDEZVOUS_MEMBERS
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}, key: members}}
            {{- include "rendezvous.nodeVariables" . | nindent 12 }}
            # For commands that run in the pod. With roles, they may only read the status.
            - name: RENDEZVOUS_ENDPOINTS
              valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}, key: endpoints}}
            {{- if include "rendezvous.hasTls" . }}
            {{- include "rendezvous.clientTls" "$(RENDEZVOUS_NAME)" | nindent 12 }}
            {{- end }}
          {{- if .Values.maintenance }}
          command: [tini, --, sleep, infinity]
          {{- else }}
          {{- include "rendezvous.command" "server run --grpc-address $any:7600 --http-address $any:7601" | nindent 10 }}
          # A node that has read its files has started, whether or not it reaches the others.
          startupProbe:
            httpGet: {path: "/readyz?exclude=raft&exclude=apply_lag&exclude=halted&exclude=disk&exclude=drain", port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
          # The node stays while the quorum needs it, and Services need a moment to stop sending new
          # connections. Then SIGTERM makes it hand over its leadership and finish its calls.
          # The pause comes last, so that pods which are deleted together still find each other.
          lifecycle:
            preStop:
              exec: {command: [sh, -c, "python -m rendezvous_raft.operations.admin.rollout stop; sleep 5"]}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7600}
            - {name: http, containerPort: 7601}
            - {name: raft, containerPort: 7602}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: settings, mountPath: /etc/rendezvous/rendezvous.toml, subPath: rendezvous.toml}
            - {name: data, mountPath: /var/lib/rendezvous}
            - {name: tls, mountPath: /etc/rendezvous/tls}
      volumes:
        - {{- include "rendezvous.settingsVolume" . | nindent 10 }}
        {{- /* All pods that a release can have, so that `replicas` restarts no node. */}}
        {{- $pods := list }}
        {{- range until 15 }}{{ $pods = append $pods (printf "%s-%d" $.Release.Name .) }}{{ end }}
        - {{- include "rendezvous.tlsVolume" (list . $pods true) | nindent 10 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $selector }}
