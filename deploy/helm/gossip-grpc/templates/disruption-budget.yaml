{{- if eq .Values.kind "StatefulSet" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "gossip-grpc.name" . }}
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  # A pod that is not ready serves no clients, so it must not block the drain of a machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "gossip-grpc.selector" . | nindent 6 }}
{{- end }}
