apiVersion: v2
name: gossip-grpc
description: Membership, failure detection and replicated state for small clusters, over gRPC
type: application
# Both are written by `make manifests`, from gossip_grpc/version.py.
version: 0.13.0
appVersion: "0.13.0"
# The preStop action `sleep` is on by default since then.
kubeVersion: ">=1.30.0-0"
keywords: [gossip, grpc, crdt, membership]
