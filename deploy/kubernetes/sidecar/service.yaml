# The sidecars find each other through this Service.
apiVersion: v1
kind: Service
metadata:
  name: gossip-sidecar
  annotations:
    # The kustomization copies this to the pods.
    evictable-volume: gossip-tmp
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {gossip-sidecar: node}
  ports:
    - {name: peers, port: 7946, targetPort: 7946, appProtocol: kubernetes.io/h2c}
