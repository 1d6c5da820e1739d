version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
breaking:
  use:
    - FILE
  ignore:
    # Only nodes speak it. They compare the versions of their protocol.
    - proto/gossip/v1/peer.proto
    - proto/gossip/v1/peer_discovery.proto
    - proto/gossip/v1/peer_history.proto
