# Made of deploy/helm/gossip-grpc by `make manifests`; do not edit.
---
# TLS rejects unauthenticated callers in the handshake. This policy keeps them from connecting at all.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gossip-grpc
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.13.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gossip-grpc
      app.kubernetes.io/instance: "gossip-grpc"
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gossip-grpc
              app.kubernetes.io/instance: "gossip-grpc"
      ports:
        - port: peers
        # For commands in one node's pod that call another node.
        - port: clients
    - from:
        - podSelector: {}
      ports:
        - port: clients

---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gossip-grpc
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.13.0
spec:
  maxUnavailable: 1
  # A pod that is not ready serves no clients, so it must not block the drain of a machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: gossip-grpc
      app.kubernetes.io/instance: "gossip-grpc"

---
# Defaults, some of which depend on the kind and the replicas. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: gossip-grpc-start
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.13.0
data:
  # A pod has its own network namespace, so no other program can bind its client port.
  GOSSIP_CLIENT_ACCEPTORS: "16"

---
# Nodes find their peers through this Service. It includes pods that are not ready, because they need a peer to become ready.
apiVersion: v1
kind: Service
metadata:
  name: gossip-grpc-peers
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.13.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/instance: "gossip-grpc"
  ports:
    - {name: peers, port: 7946, targetPort: peers, appProtocol: https}
---
# Connects clients to a ready node.
apiVersion: v1
kind: Service
metadata:
  name: gossip-grpc
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.13.0
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/instance: "gossip-grpc"
  ports:
    - {name: clients, port: 7947, targetPort: clients, appProtocol: https}

---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gossip-grpc
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.13.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: gossip-grpc
      app.kubernetes.io/instance: "gossip-grpc"
  # Gives the Services time to route to a new pod before a rolling update stops the next one.
  minReadySeconds: 5
  serviceName: gossip-grpc-peers
  replicas: 3
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: gossip-grpc
        app.kubernetes.io/name: gossip-grpc
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: gossip-tmp
    spec:
      
      # A node never calls the Kubernetes API.
      automountServiceAccountToken: false
      # Otherwise a Service named gossip-... would set variables that look like settings.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: gossip-grpc
                    app.kubernetes.io/instance: "gossip-grpc"
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: gossip-grpc
              app.kubernetes.io/instance: "gossip-grpc"
      containers:
        - name: node
          image: localhost/gossip-grpc:0.13.0
          imagePullPolicy: IfNotPresent
          args: [node]
          # A node rejects a GOSSIP_ variable that it does not know, but ignores an unknown DEFAULT_GOSSIP_ one, so older images start too.
          envFrom:
            - prefix: DEFAULT_
              configMapRef: {name: gossip-grpc-start, optional: true}
          env:
            # In the pod template, so that a new list restarts the pods, which then take it up.
            - name: DEFAULT_GOSSIP_INITIAL_VOTERS
              value: "gossip-grpc-0,gossip-grpc-1,gossip-grpc-2"
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: GOSSIP_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Kubernetes sets this label from 1.35 on. With older versions the zone is empty.
            - name: GOSSIP_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: GOSSIP_CLUSTER
              value: "$(POD_NAMESPACE).gossip-grpc"
            - name: GOSSIP_JOIN
              value: gossip-grpc-peers:7946
            - name: GOSSIP_PEER_LISTEN
              value: "[::]:7946"
            - name: GOSSIP_CLIENT_LISTEN
              value: "[::]:7947"
            # For metrics and probes. The kubelet's gRPC probes do not support TLS.
            - name: GOSSIP_HTTP_LISTEN
              value: "[::]:7948"
            - name: GOSSIP_CLUSTER_KEY_FILE
              value: /security/cluster.key
            - name: GOSSIP_ADVERTISE
              value: $(POD_IP)
            - name: GOSSIP_DATA_DIR
              value: /data/state
            - name: GOSSIP_MAX_RECORDS
              value: "1000000"
          ports:
            - {name: peers, containerPort: 7946}
            - name: clients
              containerPort: 7947
            - {name: http, containerPort: 7948}
          # Passes once the node has loaded its data, which can take minutes.
          startupProbe:
            httpGet: {path: /startupz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # Fails only if the node hangs, because a restart does not repair its peers or its disk.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Passes from the node's first sync until it stops, even if its peers fail.
          readinessProbe:
            # A node whose disk fails leaves the Service while another one accepts writes.
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            preStop:
              sleep: {seconds: 5}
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
          volumeMounts:
            - {name: data, mountPath: /data}
            # For the copy that a backup needs, if the data volume is too full or has failed.
            - {name: gossip-tmp, mountPath: /tmp}
            - {name: security, mountPath: /security, readOnly: true}
      volumes:
        - name: gossip-tmp
          emptyDir: {}
        - name: security
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: gossip-grpc-key
                  items: [{key: cluster.key, path: cluster.key}]
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
