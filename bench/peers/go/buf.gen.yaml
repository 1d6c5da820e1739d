# The stubs of the write client.
version: v2
inputs:
  - directory: ../../../proto
    # What nodes say to each other is no concern of clients.
    exclude_paths:
      - ../../../proto/gossip/v1/peer.proto
      - ../../../proto/gossip/v1/peer_history.proto
plugins:
  - local: [go, tool, protoc-gen-go]
    out: gen
    opt: paths=source_relative
  - local: [go, tool, protoc-gen-go-grpc]
    out: gen
    opt: paths=source_relative
clean: true
