{{- /* Objects for Prometheus and Grafana. They are off by default, because PodMonitor and PrometheusRule need the Prometheus Operator. */ -}}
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
  {{- /* The rules select jobs whose name contains "gossip", which a truncated release name may not. */}}
  {{- $job := printf "job=\"%s/%s\"" .Release.Namespace (include "gossip-grpc.name" .) }}
  {{- $runbook := "https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md" }}
  {{- $rules := .Files.Get "files/alerts.yaml" }}
  {{- /* The last rule expects a backup every day, so it would fire without backups, or with a weekly schedule. */}}
  {{- if not (and (.Values.backup).enabled (regexMatch `( +[*?]){3} *$|^@(daily|midnight|hourly)$` ((.Values.backup).schedule | default "@daily"))) }}
  {{- $rules = splitList "      - alert: GossipBackupMissing" $rules | first }}
  {{- end }}
  {{- $rules | replace "job=~\".*gossip.*\"" $job | replace $runbook (.Values.monitoring.runbookUrl | default $runbook) | nindent 2 }}
  {{- if (.Values.backup).enabled }}
        # A node cannot tell whether a backup that it has sent was stored. This rule needs kube-state-metrics.
        {{- $cronJob := printf "{namespace=%q, cronjob=\"%s-backup\"}" .Release.Namespace (include "gossip-grpc.name" .) }}
        - alert: GossipBackupMissing
          expr: >-
            kube_cronjob_status_last_schedule_time{{ $cronJob }}
            unless kube_cronjob_status_last_successful_time{{ $cronJob }} >= kube_cronjob_status_last_schedule_time{{ $cronJob }}
          for: 3h
          labels: {severity: warning}
          annotations:
            summary: the last Job of the CronJob {{ include "gossip-grpc.name" . }}-backup has not succeeded
            runbook_url: {{ .Values.monitoring.runbookUrl | default $runbook }}#gossipbackupmissing
  {{- end }}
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
# Admits Prometheus and the users of the web UI to the HTTP port.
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
