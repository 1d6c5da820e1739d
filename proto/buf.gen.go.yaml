# Generates the Go stubs; see `make proto`. go.mod pins the plugins.
version: v2
inputs:
  - directory: proto
    # The peer protocol is internal.
    exclude_paths:
      - proto/gossip/v1/peer.proto
      - proto/gossip/v1/peer_discovery.proto
      - proto/gossip/v1/peer_history.proto
plugins:
  - local: [go, tool, protoc-gen-go]
    out: gen/go
    opt: paths=source_relative
  - local: [go, tool, protoc-gen-go-grpc]
    out: gen/go
    opt: paths=source_relative
clean: true
