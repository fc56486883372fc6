{{- if and .Values.monitors.watch (not .Values.shardOf) }}
{{- $watches := include "rendezvous.watches" . | fromJson }}
{{- $toml := dict "endpoints" (include "rendezvous.clientEndpoints" . | splitList ",") | merge $watches | toToml }}
{{- $selector := include "rendezvous.selector" (list . "monitor") }}
# A Secret, because the addresses of datastores may contain passwords.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-monitor
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
stringData:
  monitor.toml: |
    {{- $toml | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-monitor
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  replicas: {{ .Values.monitors.replicas }}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      {{- include "rendezvous.podMetadata" (list . "monitor" (dict "checksum/settings" (sha256sum $toml))) | nindent 6 }}
    spec:
      {{- include "rendezvous.podSpec" . | nindent 6 }}
      {{- with .Values.monitors.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      topologySpreadConstraints:
        - {{- include "rendezvous.spread" (list . "monitor" "kubernetes.io/hostname" "ScheduleAnyway") | nindent 10 }}
      containers:
        - name: monitor
          {{- include "rendezvous.container" . | nindent 10 }}
          {{- include "rendezvous.command" "monitor run --config /etc/rendezvous/monitor.toml --http-address $any:7601" | nindent 10 }}
          {{- with .Values.monitors.passwordsSecret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- if include "rendezvous.hasTls" . }}
            {{- include "rendezvous.clientTls" (include "rendezvous.certificate" (list . "monitor")) | nindent 12 }}
            {{- end }}
            {{- with .Values.monitors.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- if .Values.monitors.passwordsSecret }}
            # Overrides the file. Kubernetes replaces each $(NAME) by that entry of the Secret.
            - {name: RENDEZVOUS_WATCH, value: {{ toJson $watches.watch | quote }}}
            {{- end }}
          ports:
            - {name: http, containerPort: 7601}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.monitors.resources | nindent 12 }}
          volumeMounts:
            - {name: settings, mountPath: /etc/rendezvous/monitor.toml, subPath: monitor.toml}
            - {name: tls, mountPath: /etc/rendezvous/tls}
            {{- with .Values.monitors.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: settings
          secret: {secretName: {{ .Release.Name }}-monitor, defaultMode: 0440}
        - {{- include "rendezvous.clientTlsVolume" (list . "monitor") | nindent 10 }}
        {{- with .Values.monitors.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-monitor
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Monitors are not ready while their datastore is down. That must not block a drain.
  {{- if semverCompare ">=1.27.0-0" .Capabilities.KubeVersion.Version }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{ $selector }}
{{- end }}
