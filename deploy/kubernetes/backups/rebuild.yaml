# Creates the first volume of the release `gossip-grpc`, and a pod in which you restore a backup into it: see docs/kubernetes.md.
# Set your image, and the size and storage class of your `persistence` values.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-gossip-grpc-0, labels: {app.kubernetes.io/instance: gossip-grpc}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: rebuild}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: wait
      image: registry.example/team/gossip-grpc:0.13.0
      command: [/usr/lib/gossip-grpc/bin/python, -c, "import time; time.sleep(3600)"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: volume, mountPath: /data}]
  volumes:
    - {name: volume, persistentVolumeClaim: {claimName: data-gossip-grpc-0}}
