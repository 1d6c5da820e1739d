{{- /* Backups have their own instance label, so that the nodes' selector matches neither the backup pods nor their volume. */ -}}
{{- define "gossip-grpc.backupSelector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}-backup
{{- end }}

{{- define "gossip-grpc.backupLabels" -}}
{{ merge (include "gossip-grpc.backupSelector" . | fromYaml) (include "gossip-grpc.labels" . | fromYaml) | toYaml }}
{{- end }}

{{- /* A pod that runs a Python script with the backups' volume. Takes a list of the root context and the script. */ -}}
{{- define "gossip-grpc.backupPod" -}}
{{- $script := last . }}
{{- with first . }}
metadata:
  labels: {{- merge (include "gossip-grpc.backupSelector" . | fromYaml) (.Values.commonLabels | default dict) | toYaml | nindent 4 }}
  {{- with .Values.backup.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  # With OnFailure, Kubernetes would delete the pod of a failed Job, and so its log.
  restartPolicy: Never
  {{- include "gossip-grpc.podIdentity" . | nindent 2 }}
  {{- with .Values.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: backup
      image: {{ include "gossip-grpc.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/usr/lib/gossip-grpc/bin/python, -c, {{ $script | quote }}]
      env:
        - name: JOB_NAME
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
        - name: GOSSIP_ADDRESS
          value: {{ include "gossip-grpc.address" . }}
        {{- if .Values.backup.tokenSecret }}
        - name: GOSSIP_TOKEN
          valueFrom: {secretKeyRef: {name: {{ .Values.backup.tokenSecret }}, key: token}}
        {{- end }}
        {{- if .Values.security.enabled }}
        {{- include "gossip-grpc.securityEnv" . | trim | nindent 8 }}
        {{- end }}
      resources: {{- .Values.backup.resources | default dict | toYaml | nindent 8 }}
      securityContext: {{- include "gossip-grpc.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - {name: backups, mountPath: /backups}
        {{- if .Values.security.enabled }}
        - {name: security, mountPath: /security, readOnly: true}
        {{- end }}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: {{ .Values.backup.existingClaim | default (printf "%s-backups" (include "gossip-grpc.name" .)) }}}
    {{- if .Values.security.enabled }}
    {{- include "gossip-grpc.securityVolume" . | trim | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
