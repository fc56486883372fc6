{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: &node {{ include "rendezvous.selector" (list . "node") }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: raft}]
      from:
        - podSelector: {matchLabels: *node}
        {{- with .Values.networkPolicy.members }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- $release := dict "podSelector" (dict "matchLabels" (include "rendezvous.labels" . | fromYaml)) }}
    {{- $home := .Values.shardOf | default .Release.Name }}
    {{- $shards := list (dict "podSelector" (dict "matchLabels" (dict "rendezvous/shard-of" $home))) }}
    {{- with .Values.shardOf }}
    {{- $shards = append $shards (dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "rendezvous" "app.kubernetes.io/instance" .))) }}
    {{- end }}
    {{- range $port, $peers := dict "grpc" .Values.networkPolicy.clients "http" .Values.networkPolicy.http }}
    - ports: [{port: {{ $port }}}]
      {{- if $peers }}
      # Monitors, `helm test` and commands in pods use the nodes of all regions and shards.
      from: {{- concat (list $release) $.Values.networkPolicy.members $shards $peers | toYaml | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
