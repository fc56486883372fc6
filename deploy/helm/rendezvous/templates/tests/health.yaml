# `helm test` succeeds when every member of the cluster can serve clients.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "rendezvous.podMetadata" (list . "test" $hook) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "rendezvous.podSpec" . | nindent 2 }}
  containers:
    - name: health
      {{- include "rendezvous.container" . | nindent 6 }}
      {{- include "rendezvous.commandResources" . | nindent 6 }}
      args: [check, health]
      env: {{- include "rendezvous.operatorVariables" . | nindent 8 }}
      volumeMounts:
        - {name: tls, mountPath: /etc/rendezvous/tls}
  volumes:
    - {{- include "rendezvous.clientTlsVolume" (list . "operator") | nindent 6 }}
