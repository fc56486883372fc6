{{- $backups := .Values.backups }}
{{- if and $backups.schedule (not .Values.shardOf) }}
{{- $name := printf "%s-backups" .Release.Name }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backups.className | default .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ $backups.size }}}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  schedule: {{ quote $backups.schedule }}
  suspend: {{ .Values.maintenance }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 2
      # A Job that hangs would block all later ones.
      activeDeadlineSeconds: 3000
      template:
        metadata:
          {{- include "rendezvous.podMetadata" (list . "backup" dict) | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "rendezvous.podSpec" . | nindent 10 }}
          # The machine of that pod has the volume.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector: {matchLabels: {{ include "rendezvous.selector" (list . "admin") }}}
          containers:
            - name: backup
              {{- include "rendezvous.container" . | nindent 14 }}
              {{- include "rendezvous.commandResources" . | nindent 14 }}
              workingDir: /backups
              # Each backup is a directory, because each shard has a file.
              command:
                - tini
                - --
                - sh
                - -ec
                - |
                  find . -maxdepth 1 -name '*.part' -mmin +60 -exec rm -r {} +
                  part=$(mktemp -d XXXXXX.part)
                  trap 'rm -rf "$part"' EXIT
                  rendezvous snapshot save "$part/cluster.backup"
                  mv -T "$part" "$(date -u +%Y-%m-%dT%H-%M-%SZ)"
                  sync .
                  ls -d 2*Z | head -n -{{ $backups.keep }} | xargs -r rm -r
              env: {{- include "rendezvous.operatorVariables" . | nindent 16 }}
              volumeMounts:
                - {name: tls, mountPath: /etc/rendezvous/tls}
                - {name: backups, mountPath: /backups}
          volumes:
            - {{- include "rendezvous.clientTlsVolume" (list . "operator") | nindent 14 }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}}}
{{- if or .Values.podMonitor .Values.prometheusRule }}
{{- $job := printf "{namespace=%q, cronjob=%q}" .Release.Namespace $name }}
---
# The metrics are those of kube-state-metrics. The alert also fires if they are missing.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- merge (include "rendezvous.objectLabels" . | fromYaml) .Values.monitoringLabels | toYaml | nindent 4 }}
spec:
  groups:
    - name: rendezvous-backups
      rules:
        - alert: RendezvousBackupsStopped
          expr: |
            time() - (kube_cronjob_status_last_successful_time{{ $job }} or kube_cronjob_created{{ $job }})
              > {{ $backups.alertAfterHours }} * 3600
            or absent(kube_cronjob_created{{ $job }})
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: The CronJob {{ $name }} has saved no backup for {{ $backups.alertAfterHours }} hours.
            runbook_url: deploy/helm/README.md#backups
{{- end }}
{{- end }}
