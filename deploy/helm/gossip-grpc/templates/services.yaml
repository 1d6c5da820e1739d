# Nodes find their peers through this Service. It includes pods that are not ready, because they need a peer to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gossip-grpc.name" . }}-peers
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "gossip-grpc.selector" . | nindent 4 }}
  ports:
    - {name: peers, port: 7946, targetPort: peers, appProtocol: {{ ternary "https" "kubernetes.io/h2c" .Values.security.enabled }}}
---
# Connects clients to a ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gossip-grpc.name" . }}
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if eq .Values.kind "DaemonSet" }}
  # Each pod gets the node of its own machine.
  internalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "gossip-grpc.selector" . | nindent 4 }}
  ports:
    - {name: clients, port: {{ .Values.service.port | default 7947 }}, targetPort: clients, appProtocol: {{ ternary "https" "kubernetes.io/h2c" .Values.security.enabled }}}
{{- if .Values.dns.enabled }}
---
# CoreDNS forwards queries for the domain `gossip` to this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gossip-grpc.name" . }}-dns
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
spec:
  selector: {{- include "gossip-grpc.selector" . | nindent 4 }}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
{{- end }}
