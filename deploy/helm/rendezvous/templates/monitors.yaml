{{- if and .Values.monitors.watch (not .Values.shardOf) }}
{{- $watches := list }}
{{- range .Values.monitors.watch }}
{{- $place := dict "region" $.Values.region "group" (printf "%s-%s" .service $.Values.region) }}
{{- $watches = append $watches (merge $place (omit . "primary_url")) }}
{{- end }}
{{- $toml := dict
  "endpoints" (include "rendezvous.endpoints" . | splitList ",")
  "watch" $watches | toToml }}
# A Secret, because the addresses of datastores may contain passwords.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-monitor
  labels: {{- include "rendezvous.labels" . | nindent 4 }}
stringData:
  monitor.toml: |
    {{- $toml | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-monitor
  labels: {{- include "rendezvous.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.monitors.replicas }}
  selector:
    matchLabels: &monitor
      {{- include "rendezvous.labels" . | nindent 6 }}
      app.kubernetes.io/component: monitor
  template:
    metadata:
      labels: *monitor
      annotations:
        checksum/settings: {{ sha256sum $toml }}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.monitors.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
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
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *monitor}
      containers:
        - name: monitor
          image: {{ include "rendezvous.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- include "rendezvous.command" "monitor run --config /etc/rendezvous/monitor.toml --http-address $any:7601" | nindent 10 }}
          securityContext: {{- include "rendezvous.containerSecurity" . | nindent 12 }}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- if .Values.tls.secretName }}
            {{- include "rendezvous.clientTls" (list . "monitor") | nindent 12 }}
            {{- end }}
            {{- with .Values.monitors.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7601}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 5
          resources: {{- toYaml .Values.monitors.resources | nindent 12 }}
          volumeMounts:
            - {name: settings, mountPath: /etc/rendezvous/monitor.toml, subPath: monitor.toml}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/rendezvous/tls}
            {{- end }}
            {{- with .Values.monitors.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: settings
          secret: {secretName: {{ .Release.Name }}-monitor, defaultMode: 0440}
        {{- if .Values.tls.secretName }}
        - {{- include "rendezvous.clientTlsVolume" (list . "monitor") | nindent 10 }}
        {{- end }}
        {{- with .Values.monitors.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
