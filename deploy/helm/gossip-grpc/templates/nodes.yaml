apiVersion: apps/v1
kind: {{ .Values.kind }}
metadata:
  name: {{ include "gossip-grpc.name" . }}
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
  {{- with .Values.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    matchLabels: {{- include "gossip-grpc.selector" . | nindent 6 }}
  # Gives the Services time to route to a new pod before a rolling update stops the next one.
  minReadySeconds: 5
  {{- if eq .Values.kind "StatefulSet" }}
  serviceName: {{ include "gossip-grpc.name" . }}-peers
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel
  {{- end }}
  updateStrategy: {{- merge (dict) (.Values.updateStrategy | default dict) (dict "type" "RollingUpdate") | toYaml | nindent 4 }}
  template: {{- include "gossip-grpc.pod" . | trim | nindent 4 }}
  {{- if and (eq .Values.kind "StatefulSet") .Values.persistence.enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
{{- if (.Values.serviceAccount).create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.serviceAccount.name | default (include "gossip-grpc.name" .) }}
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
