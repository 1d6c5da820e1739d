# Defaults, some of which depend on the kind and the replicas. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gossip-grpc.name" . }}-start
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
data:
  # A pod has its own network namespace, so no other program can bind its client port.
  GOSSIP_CLIENT_ACCEPTORS: "16"
  # Serves clients with much less CPU. An image that lacks this engine uses grpcio.
  GOSSIP_CLIENT_ENGINE: nghttp2
  {{- with ((.Values.resources).limits).memory }}
  {{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
  {{- $unit := regexFind "[kKMGT]i?$" (toString .) }}
  # Half of the memory limit. Clients, responses and syncs need the rest.
  GOSSIP_MAX_DATA_BYTES: "{{ mulf (trimSuffix $unit (toString .)) (get $units $unit | default 1) 0.5 | int64 }}"
  {{- end }}
  {{- if eq .Values.kind "DaemonSet" }}
  # Pods use the node on their own machine, so their instances must disappear with that machine.
  GOSSIP_FAILOVER_GRACE: "0"
  {{- end }}
