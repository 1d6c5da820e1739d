{{- if (.Values.backup).enabled }}
{{- $name := include "gossip-grpc.name" . }}
{{- $backup := .Values.backup }}
{{- if and .Values.security.issuer (not $backup.tokenSecret) }}
{{- fail "with security.issuer, backups need an admin token; set backup.tokenSecret, or set backup.enabled to false" }}
{{- end }}
{{- $labels := include "gossip-grpc.backupLabels" . }}
{{- if not $backup.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.storageClass }}
  storageClassName: {{ ternary "" . (eq . "-") | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backup.size | default "10Gi" }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "17 3 * * *" | quote }}
  {{- with $backup.timeZone }}
  timeZone: {{ . | quote }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      # A job that hangs must not block the following ones.
      activeDeadlineSeconds: 10800
      template: {{- include "gossip-grpc.backupPod" (list . (.Files.Get "files/backup.py")) | trim | nindent 8 }}
---
# This Job mounts the backup volume once, so that the installation can finish.
# Most storage classes create a volume only for its first pod, and `helm install --wait` waits for every volume.
{{- $pod := include "gossip-grpc.backupPod" (list . "import tempfile; tempfile.TemporaryFile(dir='/backups')") | trim }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job's pod template is immutable, so the name has its hash, and an upgrade creates a new Job. */}}
  name: {{ $name }}-volume-{{ sha256sum $pod | trunc 8 }}
  labels: {{- $labels | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
