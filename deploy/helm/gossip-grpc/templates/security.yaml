{{- if .Values.security.issuer }}
# All nodes share one certificate. It names ten spare pods, so that scaling up need not wait for a new one.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "gossip-grpc.name" . }}-tls
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
spec:
  secretName: {{ include "gossip-grpc.name" . }}-tls
  {{- with .Values.commonLabels }}
  secretTemplate:
    labels: {{- toYaml . | nindent 6 }}
  {{- end }}
  issuerRef: {{- toYaml .Values.security.issuer | nindent 4 }}
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  dnsNames:
    - {{ include "gossip-grpc.certificateName" . }}
    - {{ include "gossip-grpc.name" . }}
    - {{ include "gossip-grpc.name" . }}.{{ .Release.Namespace }}.svc
    {{- range $number := until (int (add .Values.replicas 10)) }}
    - {{ include "gossip-grpc.name" $ }}-{{ $number }}.{{ include "gossip-grpc.certificateName" $ }}
    {{- /* Rate limiters connect to individual pods, so the certificate must cover each pod's DNS name. */}}
    {{- $pod := printf "%[1]s-%[2]d.%[1]s-peers" (include "gossip-grpc.name" $) $number }}
    - {{ $pod }}
    - {{ $pod }}.{{ $.Release.Namespace }}.svc
    {{- end }}
{{- else if and .Values.security.enabled (not .Values.security.keySecret) }}
{{- $name := include "gossip-grpc.keySecret" . }}
{{- $made := lookup "v1" "Secret" .Release.Namespace $name }}
# The cluster key is generated once, and is kept across upgrades and `helm uninstall`.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- if $made }}
  cluster.key: {{ index $made.data "cluster.key" }}
  {{- else }}
  cluster.key: {{ randBytes 32 | replace "+" "-" | replace "/" "_" | trimSuffix "=" | printf "gossip-key-1:%s" | b64enc }}
  {{- end }}
{{- end }}
{{- if and .Values.security.tokens (not .Values.security.accessSecret) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gossip-grpc.name" . }}-no-clients
  labels: {{- include "gossip-grpc.labels" . | nindent 4 }}
data:
  access.toml: |
    # No token has been created yet, so only the holders of the cluster key have access.
{{- end }}
