{{- $backups := .Values.backups }}
# An idle pod with the operator's certificate and the backups, for `kubectl exec`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  replicas: 1
  # Only one machine at a time can mount the volume of the backups.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ include "rendezvous.selector" (list . "admin") }}
  template:
    metadata:
      {{- include "rendezvous.podMetadata" (list . "admin" dict) | nindent 6 }}
    spec:
      {{- include "rendezvous.podSpec" . | nindent 6 }}
      containers:
        - name: admin
          {{- include "rendezvous.container" . | nindent 10 }}
          {{- include "rendezvous.commandResources" . | nindent 10 }}
          command: [tini, --, sleep, infinity]
          workingDir: /tmp
          env: {{- include "rendezvous.operatorVariables" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /etc/rendezvous/tls}
            - {name: tmp, mountPath: /tmp}
            - {name: backups, mountPath: /backups}
      volumes:
        - {{- include "rendezvous.clientTlsVolume" (list . "operator") | nindent 10 }}
        - {name: tmp, emptyDir: {}}
        {{- if and $backups.schedule (not .Values.shardOf) }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ .Release.Name }}-backups}}
        {{- else }}
        - {name: backups, emptyDir: {}}
        {{- end }}
