# Keeps a backup of each day of the week. Set your image; change the container `keep` to keep them elsewhere.
# If the Service leads to a pod that has never synced, `backup` fails and is retried, and `keep` replaces nothing.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gossip-backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: gossip-backup}
spec:
  schedule: "17 3 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
          initContainers:
            - name: backup
              image: registry.example/team/gossip-grpc:0.13.0
              args: [backup, --force, /backups/new.db, --address, "gossip-grpc:7947", --cluster-key-file, /gossip/cluster.key]
              securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              volumeMounts: [{name: backups, mountPath: /backups}, {name: key, mountPath: /gossip}]
          containers:
            - name: keep
              image: busybox
              # A Job that you start yourself keeps last night's file, as Monday-earlier.db.
              command:
                - sh
                - -c
                - |
                  day=/backups/$(date +%A)
                  case $JOB_NAME in
                    *-29??????|*-[3-9]???????) rm -f "$day-earlier.db" ;;
                    *) [ ! -e "$day.db" ] || [ -e "$day-earlier.db" ] || mv "$day.db" "$day-earlier.db" || exit ;;
                  esac
                  mv /backups/new.db "$day.db"
              # The name of a scheduled Job ends with its time, in minutes since 1970.
              env: [{name: JOB_NAME, valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}}]
              securityContext: *restricted
              volumeMounts: [{name: backups, mountPath: /backups}]
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: gossip-backups}}
            - {name: key, secret: {secretName: gossip-grpc-key, defaultMode: 0440}}
