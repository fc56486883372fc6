{{- if and .Values.tls.certManager (not .Values.shardOf) }}
{{- $members := include "rendezvous.members" . | fromJson }}
{{- if gt (len $members.all) (len $members.own) }}
{{- fail "tls.certManager: each release in `members` would get another CA; give them one with tls.issuerRef" }}
{{- end }}
{{- $name := printf "%s-ca" .Release.Name }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-signer
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}
  secretName: {{ $name }}
  issuerRef: {name: {{ $name }}-signer, kind: Issuer}
  duration: 87600h
  # cert-manager reissues nothing when it renews a CA, and each pod trusts the CA's certificate of
  # its own last renewal. So the key must stay. From cert-manager 1.18, the default replaces it.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}}
{{- end }}
