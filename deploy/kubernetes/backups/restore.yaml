# Fills the first volume of the release `staging`, in the namespace `default`.
# Start that pod alone, because empty pods would form a cluster and serve no data while it reads its database:
#
#   kubectl apply -f restore.yaml
#   kubectl wait job/gossip-restore --for=condition=complete --timeout=10m
#   helm install staging deploy/helm/gossip-grpc --wait --timeout 10m --set replicas=1 --values deploy/helm/gossip-grpc/values-production.yaml --values values.yaml
#   helm upgrade staging deploy/helm/gossip-grpc --wait --timeout 10m --reset-then-reuse-values --set replicas=3
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-staging-gossip-grpc-0, labels: {app.kubernetes.io/instance: staging}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: gossip-restore}
spec:
  template:
    spec:
      restartPolicy: Never
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: restore
          image: registry.example/team/gossip-grpc:0.13.0
          args: [restore, /backups/Monday.db, --data-dir, /data/state, --node-id, staging-gossip-grpc-0, --cluster, default.staging-gossip-grpc]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: backups, mountPath: /backups}, {name: data, mountPath: /data}]
      volumes:
        - {name: backups, persistentVolumeClaim: {claimName: gossip-backups}}
        - {name: data, persistentVolumeClaim: {claimName: data-staging-gossip-grpc-0}}
