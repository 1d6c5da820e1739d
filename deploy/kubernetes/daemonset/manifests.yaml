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
    app.kubernetes.io/version: 0.9.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gossip-grpc
      app.kubernetes.io/instance: gossip-grpc
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gossip-grpc
              app.kubernetes.io/instance: gossip-grpc
      ports:
        - port: peers
        # For commands in one node's pod that call another node.
        - port: clients
    - from:
        - podSelector: {}
      ports:
        - port: clients

---
# Defaults, some of which depend on the kind and the replicas. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: gossip-grpc-start
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.9.0
data:
  # A pod has its own network namespace, so no other program can bind its client port.
  GOSSIP_CLIENT_ACCEPTORS: "16"
  # Empty pods wait for DNS, instead of each serving as a cluster of one.
  GOSSIP_BOOTSTRAP_ALONE: if-resolved
  # Pods use the node on their own machine, so their instances must disappear with that machine.
  GOSSIP_FAILOVER_GRACE: "0"

---
# Where nodes find each other: the addresses of all pods, ready or not, for it is by their peers that they become ready.
apiVersion: v1
kind: Service
metadata:
  name: gossip-grpc-peers
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.9.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/instance: gossip-grpc
  ports:
    - {name: peers, port: 7946, targetPort: peers, appProtocol: https}
---
# Where clients find a node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: gossip-grpc
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.9.0
spec:
  type: ClusterIP
  # Each pod gets the node of its own machine.
  internalTrafficPolicy: Local
  selector:
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/instance: gossip-grpc
  ports:
    - {name: clients, port: 7947, targetPort: clients, appProtocol: https}

---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: gossip-grpc
  labels:
    app.kubernetes.io/instance: gossip-grpc
    app.kubernetes.io/name: gossip-grpc
    app.kubernetes.io/version: 0.9.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: gossip-grpc
      app.kubernetes.io/instance: gossip-grpc
  # So long the services get to hear of a new pod before the next one goes.
  minReadySeconds: 5
  updateStrategy:
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: gossip-grpc
        app.kubernetes.io/name: gossip-grpc
    spec:
      
      # A node asks nothing of Kubernetes.
      automountServiceAccountToken: false
      # Else a service named gossip-... would set variables that look like settings.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      containers:
        - name: node
          image: localhost/gossip-grpc:0.9.0
          imagePullPolicy: IfNotPresent
          args: [node]
          # A node rejects a GOSSIP_ variable that it does not know, but ignores such a default. So any image starts.
          envFrom:
            - prefix: DEFAULT_
              configMapRef: {name: gossip-grpc-start, optional: true}
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: GOSSIP_NODE_ID
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # The label is there since Kubernetes 1.35; before, the zone is empty.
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
            # Health and metrics: the kubelet asks here, for it cannot speak TLS to the other ports.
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
              hostPort: 7947
            - {name: http, containerPort: 7948}
          # Has it opened its state? That may take long.
          startupProbe:
            httpGet: {path: /startupz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # Does it answer at all? A restart would help. Peers, clients and the disk do not matter.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Is it of use to clients? It is from its first sync until it stops, whatever happens to its peers.
          readinessProbe:
            # The machine's pods have no other node, so they keep reading from one whose disk fails.
            httpGet: {path: "/readyz?exclude=disk", port: http}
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
        - name: data
          emptyDir: {}
        - name: security
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: gossip-grpc-key
                  items: [{key: cluster.key, path: cluster.key}]
