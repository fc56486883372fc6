{{- define "rendezvous.labels" -}}
app.kubernetes.io/name: rendezvous
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "rendezvous.nodeLabels" -}}
{{ include "rendezvous.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "rendezvous.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- /* The protocol of the nodes' HTTP port. Monitors and gateways always use plain HTTP. */}}
{{- define "rendezvous.scheme" -}}
{{ has (.Values.settings.http_tls | toString | lower) (list "true" "yes" "on" "1") | ternary "HTTPS" "HTTP" }}
{{- end }}

{{- /* The members as JSON: {"all": [{name, region, host}], "own": [those of this release]}. */}}
{{- define "rendezvous.members" -}}
{{- $listed := dict }}
{{- range .Values.members }}{{ $_ := set $listed .name . }}{{ end }}
{{- $own := list }}
{{- range $number := until (int .Values.replicas) }}
{{- $name := printf "%s-%d" $.Release.Name $number }}
{{- $host := printf "%s.%s-nodes.%s.svc" $name $.Release.Name $.Release.Namespace }}
{{- $member := dict "name" $name "region" $.Values.region "host" $host }}
{{- if $.Values.members }}
{{- $member = get $listed $name | default dict }}
{{- if ne $member.region $.Values.region }}
{{- fail (printf "members: add %s with the region %s; the list needs every pod of every release" $name $.Values.region) }}
{{- end }}
{{- end }}
{{- $own = append $own $member }}
{{- end }}
{{- dict "all" (.Values.members | default $own) "own" $own | toJson }}
{{- end }}

{{- /* The addresses for clients: the nodes of this region first. */}}
{{- define "rendezvous.endpoints" -}}
{{- $near := list }}{{ $far := list }}
{{- range (include "rendezvous.members" . | fromJson).all }}
{{- $address := printf "%s:7600" .host }}
{{- if eq .region $.Values.region }}{{ $near = append $near $address }}
{{- else }}{{ $far = append $far $address }}{{ end }}
{{- end }}
{{- concat $near $far | join "," }}
{{- end }}

{{- /*
Runs a command in which $any is every address of the pod, also its loopback address, to which
`kubectl port-forward` connects. Only the running pod knows whether that is IPv4 or IPv6.
*/}}
{{- define "rendezvous.command" -}}
command:
  - tini
  - --
  - sh
  - -fc
  - |
    case $POD_IP in
      *:*) any=[::] ;; # tidy: allow all-interfaces: the pod's address and loopback
      *) any=0.0.0.0 ;; # tidy: allow all-interfaces: the pod's address and loopback
    esac
    exec rendezvous {{ . }}
{{- end }}

{{- define "rendezvous.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "rendezvous.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- /*
The setting `authorization`, or nothing. A new release with certificates enforces roles. An upgrade
keeps what the release has, because its clients may have no roles yet. A further shard does what
its home shard does.
*/}}
{{- define "rendezvous.authorization" -}}
{{- if hasKey .Values.settings "authorization" }}
{{- /* YAML reads a bare `off` as false. */}}
{{- $chosen := .Values.settings.authorization | default "off" | toString }}
{{- if not (has $chosen (list "off" "audit" "enforce")) }}
{{- fail (printf "settings.authorization: must be off, audit or enforce, not %s" $chosen) }}
{{- else if and (ne $chosen "off") (not .Values.tls.secretName) }}
{{- fail (printf "settings.authorization: %s needs certificates; set tls.secretName" $chosen) }}
{{- end }}
{{- $chosen }}
{{- else if not .Values.tls.secretName }}
{{- else if or .Release.IsUpgrade .Values.shardOf }}
{{- $toml := lookup "v1" "ConfigMap" .Release.Namespace (.Values.shardOf | default .Release.Name) | dig "data" "rendezvous.toml" "" }}
{{- regexFind "(?m)^authorization = .*" $toml | regexFind "off|audit|enforce" }}
{{- else if lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" .Release.Name) }}
{{- fail "settings.authorization: set it to off, audit or enforce; the volumes of an earlier release exist, and its clients may have no roles" }}
{{- else -}}
enforce
{{- end }}
{{- end }}

{{- /* The name of the certificate for a role. Takes (list $ ROLE). */}}
{{- define "rendezvous.certificate" -}}
{{- $root := first . }}
{{- if has (include "rendezvous.authorization" $root) (list "audit" "enforce") }}
{{- $secret := lookup "v1" "Secret" $root.Release.Namespace $root.Values.tls.secretName }}
{{- if and $secret (not (dig "data" (printf "%s.pem" (last .)) "" $secret)) }}
{{- fail (printf "tls.secretName: add %[1]s.pem and %[1]s-key.pem with the role %[1]s to the Secret, or set settings.authorization=off" (last .)) }}
{{- end }}
{{- last . }}
{{- else -}}
client
{{- end }}
{{- end }}

{{- /* How the command line, a monitor and `helm test` connect. Both take (list $ ROLE). */}}
{{- define "rendezvous.clientTls" -}}
{{- $name := include "rendezvous.certificate" . -}}
- {name: RENDEZVOUS_TLS_CA, value: /etc/rendezvous/tls/ca.pem}
- {name: RENDEZVOUS_TLS_CERT, value: /etc/rendezvous/tls/{{ $name }}.pem}
- {name: RENDEZVOUS_TLS_KEY, value: /etc/rendezvous/tls/{{ $name }}-key.pem}
{{- end }}

{{- define "rendezvous.clientTlsVolume" -}}
{{- $name := include "rendezvous.certificate" . -}}
name: tls
secret:
  secretName: {{ (first .).Values.tls.secretName }}
  defaultMode: 0440
  items:
    - {key: ca.pem, path: ca.pem}
    - {key: {{ $name }}.pem, path: {{ $name }}.pem}
    - {key: {{ $name }}-key.pem, path: {{ $name }}-key.pem}
{{- end }}
