{{- define "rendezvous.labels" -}}
app.kubernetes.io/name: rendezvous
app.kubernetes.io/instance: {{ .Release.Name }}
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

{{- /* The addresses of all nodes, those of this region first. They also work without a quorum. */}}
{{- define "rendezvous.endpoints" -}}
{{- $near := list }}{{ $far := list }}
{{- range (include "rendezvous.members" . | fromJson).all }}
{{- $address := printf "%s:7600" .host }}
{{- if eq .region $.Values.region }}{{ $near = append $near $address }}
{{- else }}{{ $far = append $far $address }}{{ end }}
{{- end }}
{{- concat $near $far | join "," }}
{{- end }}

{{- /* The addresses for monitors and gateways. The Service does not change with `replicas`. */}}
{{- define "rendezvous.clientEndpoints" -}}
{{- if .Values.members }}{{ include "rendezvous.endpoints" . }}
{{- else }}{{ .Release.Name }}.{{ .Release.Namespace }}.svc:7600{{ end }}
{{- end }}

{{- /* The settings of the nodes, as JSON. */}}
{{- define "rendezvous.settings" -}}
{{- $members := list }}
{{- range (include "rendezvous.members" . | fromJson).all }}
{{- $addresses := dict "grpc_address" (printf "%s:7600" .host) "http_address" (printf "%s:7601" .host) "raft_address" (printf "%s:7602" .host) }}
{{- if .nonVoter }}{{ $_ := set $addresses "non_voter" true }}{{ end }}
{{- $members = append $members (merge $addresses (pick . "name" "region")) }}
{{- end }}
{{- $settings := dict "cluster_id" .Values.clusterId "members" $members }}
{{- if not (include "rendezvous.hasTls" .) }}
{{- $settings = merge $settings (dict "insecure" true "insecure_raft" true) }}
{{- end }}
{{- with include "rendezvous.authorization" . }}
{{- $_ := set $settings "authorization" . }}
{{- end }}
{{- mergeOverwrite $settings (omit .Values.settings "authorization") | toJson }}
{{- end }}

{{- /*
The annotation from which a pod gets its settings file. A pod that a rollout has not reached keeps
its settings that way. The members are a variable instead, so that `replicas` restarts no node.
*/}}
{{- define "rendezvous.settingsAnnotation" -}}
{{ dict "rendezvous/settings" (omit (include "rendezvous.settings" . | fromJson) "members" | toToml) | toJson }}
{{- end }}

{{- define "rendezvous.settingsVolume" -}}
name: settings
downwardAPI:
  items:
    - {path: rendezvous.toml, fieldRef: {fieldPath: "metadata.annotations['rendezvous/settings']"}}
{{- end }}

{{- /* The settings that a node gets as variables. RENDEZVOUS_NAME must come before them. */}}
{{- define "rendezvous.nodeVariables" -}}
- name: POD_IP
  valueFrom: {fieldRef: {fieldPath: status.podIP}}
- {name: RENDEZVOUS_GRPC_ADDRESS, value: "[$(POD_IP)]:7600"}
- {name: RENDEZVOUS_HTTP_ADDRESS, value: "[$(POD_IP)]:7601"}
- {name: RENDEZVOUS_RAFT_ADDRESS, value: "[$(POD_IP)]:7602"}
# Some volumes have a directory lost+found, which does not belong to the data.
- {name: RENDEZVOUS_DATA_DIR, value: /var/lib/rendezvous/data}
{{- if include "rendezvous.hasTls" . }}
- {name: RENDEZVOUS_RAFT_TLS_CA, value: /etc/rendezvous/tls/ca.pem}
- {name: RENDEZVOUS_RAFT_TLS_CERT, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME).pem}
- {name: RENDEZVOUS_RAFT_TLS_KEY, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME)-key.pem}
- {name: RENDEZVOUS_GRPC_TLS_CLIENT_CA, value: /etc/rendezvous/tls/ca.pem}
- {name: RENDEZVOUS_GRPC_TLS_CERT, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME).pem}
- {name: RENDEZVOUS_GRPC_TLS_KEY, value: /etc/rendezvous/tls/$(RENDEZVOUS_NAME)-key.pem}
{{- if .Values.tls.revocationList }}
- {name: RENDEZVOUS_GRPC_TLS_CRL, value: /etc/rendezvous/tls/ca.crl}
{{- end }}
{{- end }}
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

{{- /* The labels of an object. */}}
{{- define "rendezvous.objectLabels" -}}
{{ merge (include "rendezvous.labels" . | fromYaml) (.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{- /* The labels that select the pods of a component, as JSON. Takes (list $ COMPONENT). */}}
{{- define "rendezvous.selector" -}}
{{ merge (dict "app.kubernetes.io/component" (last .)) (include "rendezvous.labels" (first .) | fromYaml) | toJson }}
{{- end }}

{{- /* The labels and annotations of a pod. Takes (list $ COMPONENT ANNOTATIONS). */}}
{{- define "rendezvous.podMetadata" -}}
{{- $values := (first .).Values }}
{{- $labels := include "rendezvous.selector" (slice . 0 2) | fromJson }}
{{- with $values.shardOf }}{{ $_ := set $labels "rendezvous/shard-of" . }}{{ end -}}
labels: {{- merge $labels ($values.podLabels | default dict) ($values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (last .) ($values.podAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* What all pods have in common. */}}
{{- define "rendezvous.podSpec" -}}
{{- $fixed := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
# The variables of a Service would look like settings: RENDEZVOUS_PORT.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{- mergeOverwrite $fixed .Values.podSecurityContext | toYaml | nindent 2 }}
{{- range $key, $value := dict "imagePullSecrets" .Values.image.pullSecrets "nodeSelector" .Values.nodeSelector "tolerations" .Values.tolerations }}
{{- if $value }}
{{ $key }}: {{- toYaml $value | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{- /* Spreads the pods of a component. Takes (list $ COMPONENT TOPOLOGY_KEY WHEN_UNSATISFIABLE). */}}
{{- define "rendezvous.spread" -}}
topologyKey: {{ index . 2 }}
maxSkew: 1
whenUnsatisfiable: {{ last . }}
# Otherwise a tainted or drained machine would count as an empty place.
nodeTaintsPolicy: Honor
labelSelector: {matchLabels: {{ include "rendezvous.selector" (slice . 0 2) }}}
{{- end }}

{{- /* What all containers have in common. */}}
{{- define "rendezvous.container" -}}
{{- with .Values.image.digest -}}
image: {{ $.Values.image.repository }}@{{ . }}
{{- else -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* The resources of a container that runs commands. */}}
{{- define "rendezvous.commandResources" -}}
resources: {requests: {cpu: 50m, memory: 64Mi}, limits: {memory: 1Gi}}
{{- end }}

{{- /* The issuer of cert-manager as JSON, or nothing. A further shard has that of its home shard. */}}
{{- define "rendezvous.issuer" -}}
{{- if .Values.tls.certManager }}
{{- dict "name" (printf "%s-ca" (.Values.shardOf | default .Release.Name)) "kind" "Issuer" | toJson }}
{{- else if .Values.tls.issuerRef }}
{{- toJson .Values.tls.issuerRef }}
{{- end }}
{{- end }}

{{- /* Not empty if the release has certificates. */}}
{{- define "rendezvous.hasTls" -}}
{{ if or .Values.tls.secretName (include "rendezvous.issuer" .) }}true{{ end }}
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
{{- else if and (ne $chosen "off") (not (include "rendezvous.hasTls" .)) }}
{{- fail (printf "settings.authorization: %s needs certificates; set tls.secretName" $chosen) }}
{{- end }}
{{- $chosen }}
{{- else if not (include "rendezvous.hasTls" .) }}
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
{{- if include "rendezvous.issuer" $root }}
{{- last . }}
{{- else if has (include "rendezvous.authorization" $root) (list "audit" "enforce") }}
{{- $secret := lookup "v1" "Secret" $root.Release.Namespace $root.Values.tls.secretName }}
{{- if and $secret (not (dig "data" (printf "%s.pem" (last .)) "" $secret)) }}
{{- fail (printf "tls.secretName: add %[1]s.pem and %[1]s-key.pem with the role %[1]s to the Secret, or set settings.authorization=off" (last .)) }}
{{- end }}
{{- last . }}
{{- else -}}
client
{{- end }}
{{- end }}

{{- /* The variables with which a command or a monitor uses the certificate of this name. */}}
{{- define "rendezvous.clientTls" -}}
- {name: RENDEZVOUS_TLS_CA, value: /etc/rendezvous/tls/ca.pem}
- {name: RENDEZVOUS_TLS_CERT, value: /etc/rendezvous/tls/{{ . }}.pem}
- {name: RENDEZVOUS_TLS_KEY, value: /etc/rendezvous/tls/{{ . }}-key.pem}
{{- end }}

{{- /* The variables of a pod that runs commands as the operator. */}}
{{- define "rendezvous.operatorVariables" -}}
- {name: RENDEZVOUS_ENDPOINTS, value: "{{ include "rendezvous.endpoints" . }}"}
{{- if include "rendezvous.hasTls" . }}
{{ include "rendezvous.clientTls" (include "rendezvous.certificate" (list . "operator")) }}
{{- end }}
{{- end }}

{{- /* The Secret into which cert-manager puts a certificate. Takes (list $ NAME). */}}
{{- define "rendezvous.issuedSecret" -}}
{{- $release := (first .).Release.Name -}}
{{ $release }}-{{ trimPrefix (printf "%s-" $release) (last .) }}-tls
{{- end }}

{{- /*
The volume `tls`, with ca.pem, and with NAME.pem and NAME-key.pem for each name. It is empty without
certificates. Takes (list $ NAMES IS_SERVER). A server also gets the revocation list. Its files are
optional: the list may be missing, and so may the pods that a release does not have yet.
*/}}
{{- define "rendezvous.tlsVolume" -}}
{{- $root := first . }}{{ $names := index . 1 }}{{ $isServer := last . -}}
name: tls
{{- if include "rendezvous.issuer" $root }}
projected:
  defaultMode: 0440
  sources:
    {{- range $place, $name := $names }}
    - secret:
        name: {{ include "rendezvous.issuedSecret" (list $root $name) }}
        optional: {{ gt $place 0 }}
        items:
          {{- if eq $place 0 }}
          - {key: ca.crt, path: ca.pem}
          {{- end }}
          - {key: tls.crt, path: {{ $name }}.pem}
          - {key: tls.key, path: {{ $name }}-key.pem}
    {{- end }}
{{- else if $root.Values.tls.secretName }}
{{- $files := list "ca.pem" }}
{{- if $isServer }}{{ $files = concat $files (list "ca.crl" (base ($root.Values.settings.grpc_tls_crl | default "ca.crl"))) }}{{ end }}
{{- range $names }}{{ $files = concat $files (list (printf "%s.pem" .) (printf "%s-key.pem" .)) }}{{ end }}
secret:
  secretName: {{ $root.Values.tls.secretName }}
  defaultMode: 0440
  optional: {{ $isServer }}
  items:
    {{- range uniq $files }}
    - {key: {{ . }}, path: {{ . }}}
    {{- end }}
{{- else }}
emptyDir: {}
{{- end }}
{{- end }}

{{- /* That volume with the certificate for a role. Takes (list $ ROLE). */}}
{{- define "rendezvous.clientTlsVolume" -}}
{{ include "rendezvous.tlsVolume" (list (first .) (list (include "rendezvous.certificate" .)) false) }}
{{- end }}

{{- /* The entries of monitors.watch for this region, as JSON: {"watch": […]}. */}}
{{- define "rendezvous.watches" -}}
{{- $watches := list }}
{{- range .Values.monitors.watch }}
{{- if eq (.region | default $.Values.region) $.Values.region }}
{{- $place := dict "region" $.Values.region "group" (printf "%s-%s" .service $.Values.region) }}
{{- $watches = append $watches (merge $place (omit . "primary_url")) }}
{{- end }}
{{- end }}
{{- if and .Values.monitors.watch (not $watches) }}
{{- fail (printf "monitors.watch: no entry is for the region %s; correct `region`" .Values.region) }}
{{- end }}
{{- dict "watch" $watches | toJson }}
{{- end }}
