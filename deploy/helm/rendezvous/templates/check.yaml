{{- if or (not .Values.maintenance) .Release.IsUpgrade }}
# Runs before an upgrade or a rollback, with the new image, settings and memory limit. It refuses a
# change that would cost the quorum, and makes the members follow `replicas`. A rollback runs the Job
# of the revision to which it returns, so a revision in maintenance mode has a Job that only refuses.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-check
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ if not .Values.maintenance }}pre-upgrade,{{ end }}pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      {{- include "rendezvous.podMetadata" (list . "check" (include "rendezvous.settingsAnnotation" . | fromJson)) | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "rendezvous.podSpec" . | nindent 6 }}
      containers:
        - name: check
          {{- include "rendezvous.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              {{- if .Values.maintenance }}
              echo "error: revision {{ .Release.Revision }} is in maintenance mode, which stops all nodes."
              echo "next: name another revision; to list them, run: helm history {{ .Release.Name }}"
              exit 1
              {{- end }}
              {{- /* Upgrade from 0.11.0: its image lacks the module. */}}
              if ! python -c 'import rendezvous_raft.operations' 2>/dev/null; then
                echo "error: the image is older than this chart."
                echo "next: use the image {{ .Chart.AppVersion }}, or go back with: helm rollback {{ .Release.Name }}"
                exit 1
              fi
              rendezvous server run --show-config >/dev/null
              # No node runs in maintenance, or when Argo CD runs this Job before its first sync.
              [ -n "$RUNNING_SETTINGS" ] && [ "$IN_MAINTENANCE" != true ] || exit 0
              python -m rendezvous_raft.operations.admin.rollout prepare {{ .Release.Name }} {{ .Values.replicas }}
          env:
            - {name: RENDEZVOUS_NAME, value: {{ .Release.Name }}-0}
            - {name: RENDEZVOUS_MEMBERS, value: {{ toJson (include "rendezvous.settings" . | fromJson).members | quote }}}
            {{- include "rendezvous.nodeVariables" . | nindent 12 }}
            {{- include "rendezvous.operatorVariables" . | nindent 12 }}
            {{- range $name, $key := dict "RUNNING_SETTINGS" "rendezvous.toml" "IN_MAINTENANCE" "maintenance" }}
            - name: {{ $name }}
              valueFrom: {configMapKeyRef: {name: {{ $.Release.Name }}, key: {{ $key }}, optional: true}}
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {{ .Values.resources.limits | default dict | toJson }}
          volumeMounts:
            - {name: settings, mountPath: /etc/rendezvous/rendezvous.toml, subPath: rendezvous.toml}
            - {name: tls, mountPath: /etc/rendezvous/tls}
      volumes:
        - {{- include "rendezvous.settingsVolume" . | nindent 10 }}
        {{- $tls := include "rendezvous.clientTlsVolume" (list . "operator") | fromYaml }}
        {{- /* Before the first sync, cert-manager has not issued the certificate. */}}
        {{- with $tls.projected }}{{ $_ := set (first .sources).secret "optional" true }}{{ end }}
        - {{ toJson $tls }}
{{- end }}
