{{- /* For Prometheus and Grafana. All of it is off by default: the first two kinds are those of Prometheus' operator. */ -}}
{{- $labels := merge (deepCopy .Values.monitoring.labels) (include "gossip-grpc.labels" . | fromYaml) }}
{{- if .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "gossip-grpc.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "gossip-grpc.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - {port: http, path: /metrics}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "gossip-grpc.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- /* A long name of the release has no room for "gossip", by which the rules know the job. */}}
  {{- $job := printf "job=\"%s/%s\"" .Release.Namespace (include "gossip-grpc.name" .) }}
  {{- $runbook := "https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md" }}
  {{- .Files.Get "files/alerts.yaml" | replace "job=~\".*gossip.*\"" $job | replace $runbook (.Values.monitoring.runbookUrl | default $runbook) | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
# Grafana's sidecar looks for this label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gossip-grpc.name" . }}-dashboard
  labels: {{- toYaml (merge (dict "grafana_dashboard" "1") $labels) | nindent 4 }}
data:
  {{ include "gossip-grpc.name" . }}.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
{{- if and .Values.networkPolicy.enabled .Values.monitoring.from }}
---
# Who may read metrics and see the page.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "gossip-grpc.name" . }}-http
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "gossip-grpc.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{- toYaml .Values.monitoring.from | nindent 8 }}
      ports:
        - port: http
{{- end }}
