# `helm test RELEASE`: writes through the service, and reads at every node. With cert-manager it only asks whether a node is
# ready, because the test has no token.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "gossip-grpc.name" . }}-test
  {{- /* The instance label differs, because the Services must not select this pod. */}}
  {{- $instance := dict "app.kubernetes.io/instance" (printf "%s-test" .Release.Name) }}
  labels: {{- merge $instance (include "gossip-grpc.labels" . | fromYaml) | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "gossip-grpc.podIdentity" . | nindent 2 }}
  containers:
    - name: test
      image: {{ include "gossip-grpc.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      securityContext: {{- include "gossip-grpc.containerSecurity" . | nindent 8 }}
      {{- if .Values.security.enabled }}
      env: {{- include "gossip-grpc.securityEnv" . | trim | nindent 8 }}
      volumeMounts:
        - {name: security, mountPath: /security, readOnly: true}
      {{- end }}
      {{- if .Values.security.issuer }}
      args: [health, --address, "{{ include "gossip-grpc.address" . }}"]
      {{- else }}
      command: [/usr/lib/gossip-grpc/bin/python, -c]
      args:
        - |
          import os
          import sys

          from gossip_grpc import Client, ClusterKeyFile

          key = os.environ.get("GOSSIP_CLUSTER_KEY_FILE")
          security = ClusterKeyFile(key) if key else None
          with Client(sys.argv[1], security=security) as client:
              client.kv.put("helm-test", "written", ttl=60)
              alive = [member for member in client.members() if member.status == "alive"]
              session = client.session
          for member in alive:
              with Client(member.client_address, session=session, security=security) as client:
                  print(member.node_id, client.kv.get("helm-test").value, flush=True)
        - {{ include "gossip-grpc.address" . }}
      {{- end }}
  {{- if .Values.security.enabled }}
  volumes: {{- include "gossip-grpc.securityVolume" . | trim | nindent 4 }}
  {{- end }}
