{{- if include "rendezvous.issuer" . }}
{{- $id := .Values.clusterId }}
{{- $certificates := dict }}
{{- /* The certificates that also serve, each with its Service and any further name. */}}
{{- $servers := dict }}
{{- range (include "rendezvous.members" . | fromJson).own }}
{{- $_ := set $certificates .name (list (printf "rendezvous://%s/member/%s" $id .name)) }}
{{- $_ := set $servers .name (list $.Release.Name .host) }}
{{- end }}
{{- $roles := dict "operator" "operator" }}
{{- if and .Values.podMonitor (eq (include "rendezvous.scheme" .) "HTTPS") }}{{ $_ := set $roles "viewer" "viewer" }}{{ end }}
{{- if not .Values.shardOf }}
{{- range .Values.tls.clients }}{{ $_ := set $roles (printf "client-%s" .) "client" }}{{ end }}
{{- if .Values.gateways.enabled }}
{{- $_ := set $roles "gateway" "gateway" }}
{{- $_ := set $servers "gateway" (list (printf "%s-gateway" .Release.Name)) }}
{{- end }}
{{- with (include "rendezvous.watches" . | fromJson).watch }}
{{- $scope := list }}
{{- range . }}{{ $scope = append $scope (printf "service=%s" (urlquery .service)) }}{{ end }}
{{- $scope = append (uniq $scope | sortAlpha) (printf "region=%s" (urlquery $.Values.region)) }}
{{- $_ := set $roles "monitor" (printf "monitor?%s" (join "&" $scope | replace "+" "%20")) }}
{{- end }}
{{- end }}
{{- range $name, $role := $roles }}
{{- $_ := set $certificates $name (list (printf "rendezvous://%s/client/%s" $id (trimPrefix "client-" $name)) (printf "rendezvous-role://%s/%s" $id $role)) }}
{{- end }}
{{- range $name, $uris := $certificates }}
{{- $secret := include "rendezvous.issuedSecret" (list $ $name) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  labels: {{- include "rendezvous.objectLabels" $ | nindent 4 }}
spec:
  secretName: {{ $secret }}
  issuerRef: {{ include "rendezvous.issuer" $ }}
  commonName: {{ $name }}
  privateKey: {algorithm: ECDSA, encoding: PKCS8, rotationPolicy: Always}
  uris: {{ toJson $uris }}
  {{- with get $servers $name }}
  {{- $service := first . }}
  usages: [digital signature, client auth, server auth]
  dnsNames:
    - {{ $service }}
    {{- range list "" ".svc" ".svc.cluster.local" }}
    - {{ $service }}.{{ $.Release.Namespace }}{{ . }}
    {{- end }}
    {{- range rest . }}
    - {{ quote . }}
    {{- end }}
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
{{- end }}
{{- end }}
