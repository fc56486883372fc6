{{- if .Values.podMonitor }}
{{- $withTls := list }}
{{- if eq (include "rendezvous.scheme" .) "HTTPS" }}
{{- $withTls = (include "rendezvous.members" . | fromJson).own }}
{{- end }}
# The dashboards and alerts need these labels, and the job name `rendezvous`. Each further shard
# is a `cluster` for them, such as shop/auto1.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "rendezvous.objectLabels" . | fromYaml) .Values.monitoringLabels | toYaml | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "rendezvous.labels" . | nindent 6 }}
  podMetricsEndpoints:
    {{- /* The empty entry is for all pods with plain HTTP. */}}
    {{- range $member := prepend $withTls dict }}
    - port: http
      {{- if $member }}
      scheme: https
      tlsConfig:
        # Prometheus connects to the address of the pod, which no certificate names.
        serverName: {{ trimAll "[]" $member.host | quote }}
        {{- if include "rendezvous.issuer" $ }}
        {{- $secret := include "rendezvous.issuedSecret" (list $ "viewer") }}
        ca: {secret: {name: {{ $secret }}, key: ca.crt}}
        cert: {secret: {name: {{ $secret }}, key: tls.crt}}
        keySecret: {name: {{ $secret }}, key: tls.key}
        {{- else }}
        ca: {secret: {name: {{ $.Values.tls.secretName }}, key: ca.pem}}
        {{- if eq (include "rendezvous.certificate" (list $ "viewer")) "viewer" }}
        cert: {secret: {name: {{ $.Values.tls.secretName }}, key: viewer.pem}}
        keySecret: {name: {{ $.Values.tls.secretName }}, key: viewer-key.pem}
        {{- end }}
        {{- end }}
      {{- end }}
      # The scaler needs four scrapes in its --window, which is 1m by default.
      interval: 15s
      # Some metrics say themselves to which region they belong.
      honorLabels: true
      relabelings:
        - {targetLabel: cluster, replacement: {{ $.Values.clusterId }}{{ with $.Values.shardOf }}/{{ trimPrefix (printf "%s-" .) $.Release.Name }}{{ end }}}
        - {targetLabel: region, replacement: {{ $.Values.region }}}
        - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_name]}
        - {targetLabel: role, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]}
        {{- if $member }}
        - {action: keep, sourceLabels: [node], regex: {{ $member.name }}}
        {{- else if $withTls }}
        - {action: drop, sourceLabels: [role], regex: node}
        {{- end }}
    {{- end }}
{{- end }}
{{- if and .Values.prometheusRule (not .Values.shardOf) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "rendezvous.objectLabels" . | fromYaml) .Values.monitoringLabels | toYaml | nindent 4 }}
spec:
  {{- /* A release has nodes, so a Prometheus that finds none must not take it for standalone. */}}
  {{- .Files.Get "files/rules/rendezvous.yml" | replace "absent(up)" "vector(1)" | nindent 2 }}
{{- end }}
{{- if and .Values.dashboards (not .Values.shardOf) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboards
  labels:
    {{- include "rendezvous.objectLabels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  {{- (.Files.Glob "files/dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
