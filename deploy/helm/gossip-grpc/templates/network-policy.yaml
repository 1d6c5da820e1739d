{{- if .Values.networkPolicy.enabled }}
# TLS rejects unauthenticated callers in the handshake. This policy keeps them from connecting at all.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "gossip-grpc.name" . }}
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "gossip-grpc.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "gossip-grpc.selector" . | nindent 14 }}
      ports:
        - port: peers
        # For commands in one node's pod that call another node.
        - port: clients
    {{- with .Values.networkPolicy.clients }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        - port: clients
    {{- end }}
    {{- if (.Values.backup).enabled }}
    - from:
        - podSelector:
            matchLabels: {{- include "gossip-grpc.backupSelector" . | nindent 14 }}
      ports:
        - port: clients
    {{- end }}
    {{- if and .Values.dns.enabled .Values.dns.clients }}
    - from: {{- toYaml .Values.dns.clients | nindent 8 }}
      ports:
        - {port: dns, protocol: UDP}
        - port: dns-tcp
    {{- end }}
{{- end }}
