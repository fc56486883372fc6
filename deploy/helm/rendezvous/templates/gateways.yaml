{{- if and .Values.gateways.enabled (not .Values.shardOf) }}
{{- if gt (int .Values.gateways.minReplicas) (int .Values.gateways.maxReplicas) }}
{{- fail "gateways.minReplicas: must not be above gateways.maxReplicas" }}
{{- end }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- $labels := include "rendezvous.selector" (list . "gateway") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  # No `replicas`: an upgrade would undo what the autoscaler has chosen.
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata:
      {{- include "rendezvous.podMetadata" (list . "gateway" dict) | nindent 6 }}
    spec:
      {{- include "rendezvous.podSpec" . | nindent 6 }}
      topologySpreadConstraints:
        - {{- include "rendezvous.spread" (list . "gateway" "kubernetes.io/hostname" "ScheduleAnyway") | nindent 10 }}
      containers:
        - name: gateway
          {{- include "rendezvous.container" . | nindent 10 }}
          {{- include "rendezvous.command" "gateway --grpc-address $any:7600 --http-address $any:7601" | nindent 10 }}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: RENDEZVOUS_ENDPOINTS, value: "{{ include "rendezvous.clientEndpoints" . }}"}
            - {name: RENDEZVOUS_REGION, value: {{ quote .Values.region }}}
            {{- if include "rendezvous.hasTls" . }}
            - {name: RENDEZVOUS_GRPC_TLS_CLIENT_CA, value: /etc/rendezvous/tls/ca.pem}
            - {name: RENDEZVOUS_GRPC_TLS_CERT, value: /etc/rendezvous/tls/gateway.pem}
            - {name: RENDEZVOUS_GRPC_TLS_KEY, value: /etc/rendezvous/tls/gateway-key.pem}
            {{- if .Values.tls.revocationList }}
            - {name: RENDEZVOUS_GRPC_TLS_CRL, value: /etc/rendezvous/tls/ca.crl}
            {{- end }}
            {{- else }}
            - {name: RENDEZVOUS_INSECURE, value: "true"}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7600}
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
          # The Service needs a moment to stop sending new connections.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          resources: {{- toYaml .Values.gateways.resources | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /etc/rendezvous/tls}
      volumes:
        - {{- include "rendezvous.tlsVolume" (list . (list "gateway") true) | nindent 10 }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ .Values.gateways.minReplicas }}
  maxReplicas: {{ .Values.gateways.maxReplicas }}
  metrics:
    # A gateway cannot use much more than one core, whatever its pod requests.
    - type: Resource
      resource:
        name: cpu
        target: {type: AverageValue, averageValue: {{ mul 10 .Values.gateways.corePercent }}m}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: grpc, port: 7600, targetPort: grpc}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
{{- if .Values.networkPolicy.enabled }}
---
# Gateways admit the same clients as the nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "rendezvous.objectLabels" . | nindent 4 }}
spec:
  podSelector: {matchLabels: {{ $labels }}}
  policyTypes: [Ingress]
  ingress:
    {{- range $port, $peers := dict "grpc" .Values.networkPolicy.clients "http" .Values.networkPolicy.http }}
    - ports: [{port: {{ $port }}}]
      {{- with $peers }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
