# Defaults, some of which depend on the kind and the replicas. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gossip-grpc.name" . }}-start
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
data:
  # A pod has its own network namespace, so no other program can bind its client port.
  GOSSIP_CLIENT_ACCEPTORS: "16"
  {{- if eq .Values.kind "DaemonSet" }}
  # Pods use the node on their own machine, so their instances must disappear with that machine.
  GOSSIP_FAILOVER_GRACE: "0"
  {{- end }}
