# For clients in this Kubernetes cluster. It only leads to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  selector: {{ include "rendezvous.selector" (list . "node") }}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc}
---
# The variables of an application, for its `envFrom`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-client
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
data:
  RENDEZVOUS_ENDPOINTS: {{ .Release.Name }}{{ if and .Values.gateways.enabled (not .Values.shardOf) }}-gateway{{ end }}.{{ .Release.Namespace }}.svc:7600
  RENDEZVOUS_REGION: {{ quote .Values.region }}
  {{- if include "rendezvous.hasTls" . }}
  RENDEZVOUS_TLS_CA: /etc/rendezvous/tls/ca.crt
  RENDEZVOUS_TLS_CERT: /etc/rendezvous/tls/tls.crt
  RENDEZVOUS_TLS_KEY: /etc/rendezvous/tls/tls.key
  {{- end }}
---
# Gives each node its own host name. The nodes of a new cluster must find each other before any of
# them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- $selector := include "rendezvous.selector" (list . "node") | fromJson }}
  {{- if .Values.maintenance }}
  # No pod has this label. A node that finds no peers stops without waiting for them.
  {{- $_ := set $selector "rendezvous/maintenance" "none" }}
  {{- end }}
  selector: {{ toJson $selector }}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc}
    - {name: http, port: 7601, targetPort: http}
    - {name: raft, port: 7602, targetPort: raft}
{{- if .Values.memberServices.enabled }}
{{- range (include "rendezvous.members" . | fromJson).own }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  labels: {{- include "rendezvous.objectLabels" $ | nindent 4 }}
  annotations:
    external-dns.alpha.kubernetes.io/hostname: {{ .host }}
    {{- with $.Values.memberServices.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  type: LoadBalancer
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ .name }}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc}
    - {name: http, port: 7601, targetPort: http}
    - {name: raft, port: 7602, targetPort: raft}
{{- end }}
{{- end }}
