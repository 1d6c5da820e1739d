version: v2
clean: true
inputs:
  - directory: ../../proto
    exclude_paths:
      - ../../proto/gossip/v1/peer.proto
      - ../../proto/gossip/v1/peer_discovery.proto
      - ../../proto/gossip/v1/peer_history.proto
plugins:
  - local: protoc-gen-es
    out: src/gen
    opt: [target=ts, import_extension=js]
