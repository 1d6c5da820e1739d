# Mounts the chart's backups, so that you can copy them out: see docs/kubernetes.md.
# The pod ends after an hour, because it may keep the next backup from mounting the volume on another machine.
apiVersion: v1
kind: Pod
metadata: {name: backup-files}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: wait
      image: busybox
      command: [sleep, "3600"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: volume, mountPath: /backups}]
  volumes:
    - {name: volume, persistentVolumeClaim: {claimName: gossip-grpc-backups}}
