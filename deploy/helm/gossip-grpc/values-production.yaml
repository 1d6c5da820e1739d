# Recommended values for production. Pass this file before your own:
#   helm install gossip-grpc deploy/helm/gossip-grpc --values deploy/helm/gossip-grpc/values-production.yaml --values my.yaml

security:
  # Each application gets a token with its own permissions, and not the cluster key.
  tokens: true

settings:
  # A node without a majority rejects conditional writes, so that a partition cannot erase them.
  strict_conditions: true
  # Keep the earlier values of all keys, so that `gossip-grpc kv restore` can undo a mistake. A deleted value stays readable
  # meanwhile, so list other prefixes here if you store secrets.
  history_prefixes: "*"
  # Tokens reach the HTTP port only through TLS or `kubectl port-forward`. Probes and Prometheus are not affected.
  http_tls: except-loopback
  # Kubernetes restarts a node after `gossip-grpc leave --wait`. This keeps it from rejoining.
  stay_retired: true

backup:
  enabled: true
