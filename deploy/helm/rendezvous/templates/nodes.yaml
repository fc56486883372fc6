{{- if not (or .Values.tls.secretName .Values.insecure) }}
{{- fail "tls.secretName: name a Secret with certificates, or set insecure=true to try Rendezvous without them" }}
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
{{- $members := list }}
{{- $hasVoter := false }}
{{- range (include "rendezvous.members" . | fromJson).all }}
{{- $addresses := dict "grpc_address" (printf "%s:7600" .host) "http_address" (printf "%s:7601" .host) "raft_address" (printf "%s:7602" .host) }}
{{- if .nonVoter }}{{ $_ := set $addresses "non_voter" true }}{{ else }}{{ $hasVoter = true }}{{ end }}
{{- $members = append $members (merge $addresses (pick . "name" "region")) }}
{{- end }}
{{- if not $hasVoter }}
{{- fail "members: every entry has nonVoter: true, but one must vote" }}
{{- end }}
{{- $settings := dict "cluster_id" .Values.clusterId "members" $members }}
{{- if not .Values.tls.secretName }}
{{- $settings = merge $settings (dict "insecure" true "insecure_raft" true) }}
{{- end }}
{{- with include "rendezvous.authorization" . }}
{{- $_ := set $settings "authorization" . }}
{{- end }}
{{- range $name, $address := .Values.settings }}
{{- if and (hasPrefix "compat" (lower $name)) (hasSuffix "address" (lower $name)) (gt (int $.Values.replicas) 1) (not (regexMatch `^([0.]+|\[::1?\]|127[0-9.]+|localhost):` (toString $address))) }}
{{- fail (printf "settings.%s: applies to every pod, but only one can have %v; use the host [::] for each pod's own addresses" $name $address) }}
{{- end }}
{{- end }}
{{- $scheme := include "rendezvous.scheme" . }}
{{- $toml := mergeOverwrite $settings (omit .Values.settings "authorization") | toToml }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.labels" . | nindent 4 }}
data:
  rendezvous.toml: |
    {{- $toml | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # A new cluster begins when all nodes have found each other, so they must start at the same time.
  # Updates still replace one node after the other, and wait until it is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: &node
      {{- include "rendezvous.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      {{- if .Values.shardOf }}
      labels:
        {{- include "rendezvous.nodeLabels" . | nindent 8 }}
        rendezvous/shard-of: {{ .Values.shardOf }}
      {{- else }}
      labels: *node
      {{- end }}
      annotations:
        checksum/settings: {{ sha256sum $toml }}
    spec:
      # Its variables would look like settings: RENDEZVOUS_PORT.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # preStop takes 5 s, and the node needs up to 12 s beside drain_timeout_s.
      terminationGracePeriodSeconds: {{ add 20 (.Values.settings.drain_timeout_s | default 10) }}
      securityContext: {{- include "rendezvous.podSecurity" . | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *node}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: *node}
      containers:
        - name: node
          image: {{ include "rendezvous.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{- include "rendezvous.containerSecurity" . | nindent 12 }}
          env:
            - name: RENDEZVOUS_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: RENDEZVOUS_GRPC_ADDRESS, value: "[$(POD_IP)]:7600"}
            - {name: RENDEZVOUS_HTTP_ADDRESS, value: "[$(POD_IP)]:7601"}
            - {name: RENDEZVOUS_RAFT_ADDRESS, value: "[$(POD_IP)]:7602"}
            # For commands that run in the pod.
            - {name: RENDEZVOUS_ENDPOINTS, value: "{{ include "rendezvous.endpoints" . }}"}
            # Some volumes have a directory lost+found, which does not belong to the data.
            - {name: RENDEZVOUS_DATA_DIR, value: /var/lib/rendezvous/data}
            {{- if .Values.tls.secretName }}
            - {name: RENDEZVOUS_RAFT_TLS_CA, value: /etc/rendezvous/tls/ca.pem}
            - {name: RENDEZVOUS_RAFT_TLS_CERT, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME).pem}
            - {name: RENDEZVOUS_RAFT_TLS_KEY, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME)-key.pem}
            - {name: RENDEZVOUS_GRPC_TLS_CLIENT_CA, value: /etc/rendezvous/tls/ca.pem}
            - {name: RENDEZVOUS_GRPC_TLS_CERT, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME).pem}
            - {name: RENDEZVOUS_GRPC_TLS_KEY, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME)-key.pem}
            {{- if .Values.tls.revocationList }}
            - {name: RENDEZVOUS_GRPC_TLS_CRL, value: /etc/rendezvous/tls/ca.crl}
            {{- end }}
            {{- include "rendezvous.clientTls" (list . "operator") | nindent 12 }}
            {{- end }}
          {{- if .Values.maintenance }}
          command: [tini, --, sleep, infinity]
          {{- else }}
          {{- include "rendezvous.command" "server run --grpc-address $any:7600 --http-address $any:7601" | nindent 10 }}
          # A node that has read its files has started, whether or not it reaches the others.
          startupProbe:
            httpGet: {path: "/readyz?exclude=raft&exclude=apply_lag&exclude=halted&exclude=disk&exclude=drain", port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          # Services need a moment to stop sending new connections. Then SIGTERM makes the node hand
          # over its leadership and finish the calls in progress.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7600}
            - {name: http, containerPort: 7601}
            - {name: raft, containerPort: 7602}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: settings, mountPath: /etc/rendezvous/rendezvous.toml, subPath: rendezvous.toml}
            - {name: data, mountPath: /var/lib/rendezvous}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/rendezvous/tls}
            {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ .Release.Name }}}
        {{- if .Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ .Values.tls.secretName }}, defaultMode: 0440}
        {{- end }}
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
  labels: {{- include "rendezvous.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "rendezvous.nodeLabels" . | nindent 6 }}
