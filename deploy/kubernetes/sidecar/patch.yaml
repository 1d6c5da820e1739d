# Made of deploy/helm/gossip-grpc by `make manifests`; do not edit.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: any
spec:
  template:
    metadata:
      labels:
        gossip-sidecar: node
    spec:
      enableServiceLinks: false
      initContainers:
      - name: gossip
        image: localhost/gossip-grpc:0.13.0
        imagePullPolicy: IfNotPresent
        args:
        - node
        env:
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: GOSSIP_NODE_ID
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: GOSSIP_ZONE
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['topology.kubernetes.io/zone']
        - name: GOSSIP_CLUSTER
          value: $(POD_NAMESPACE).gossip-sidecar
        - name: GOSSIP_JOIN
          value: gossip-sidecar:7946
        - name: GOSSIP_PEER_LISTEN
          value: '[::]:7946'
        - name: GOSSIP_CLIENT_LISTEN
          value: 127.0.0.1:7947
        - name: GOSSIP_CLUSTER_KEY_FILE
          value: /security/cluster.key
        - name: GOSSIP_ADVERTISE
          value: $(POD_IP)
        - name: GOSSIP_MAX_RECORDS
          value: '1000000'
        - name: GOSSIP_CLIENT_TLS
          value: 'off'
        - name: DEFAULT_GOSSIP_IN_MEMORY
          value: 'on'
        - name: GOSSIP_REAP_AFTER
          value: '600'
        ports:
        - name: peers
          containerPort: 7946
        startupProbe:
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 300
          exec:
            command:
            - gossip-grpc
            - health
            - --cluster-key-file
            - ''
        livenessProbe:
          exec:
            command:
            - gossip-grpc
            - health
            - --cluster-key-file
            - ''
          periodSeconds: 60
          timeoutSeconds: 30
          failureThreshold: 2
        resources:
          limits:
            memory: 2560Mi
          requests:
            cpu: 100m
            memory: 256Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 0
        volumeMounts:
        - name: gossip-key
          mountPath: /security
          readOnly: true
        - name: gossip-tmp
          mountPath: /tmp
        restartPolicy: Always
      volumes:
      - name: gossip-key
        secret:
          secretName: gossip-sidecar-key
          defaultMode: 288
      - name: gossip-tmp
        emptyDir: {}
