# Three nodes on this machine, for development:
#
#   docker compose up              # in this folder. The web UI is at http://127.0.0.1:7948/
#   docker compose down --volumes  # also deletes the data
#
# The nodes use no TLS, so their ports are published only on loopback. docs/install.md has more.
name: gossip-grpc

x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  read_only: true
  cap_drop: [ALL]
  stop_grace_period: 20s
  healthcheck:
    test: [CMD, gossip-grpc, health]
    interval: 10s
    timeout: 10s
    start_period: 60s

x-settings: &settings
  GOSSIP_CLUSTER: compose
  GOSSIP_JOIN: a:7946,b:7946,c:7946
  GOSSIP_INITIAL_VOTERS: a,b,c
  GOSSIP_PEER_LISTEN: 0.0.0.0:7946
  GOSSIP_CLIENT_LISTEN: 0.0.0.0:7947
  GOSSIP_HTTP_LISTEN: 0.0.0.0:7948
  GOSSIP_INSECURE: "on"
  GOSSIP_DATA_DIR: /data/state
  # The three nodes share the memory of this machine.
  GOSSIP_MAX_DATA_BYTES: 512MiB
  GOSSIP_HISTORY_PREFIXES: "*"
  GOSSIP_LOG_FORMAT: console

services:
  a:
    <<: *node
    environment: {<<: *settings, GOSSIP_NODE_ID: a, GOSSIP_ADVERTISE: "a:7946"}
    ports: ["127.0.0.1:7947:7947", "127.0.0.1:7948:7948"]
    volumes: ["data-a:/data"]
  b:
    <<: *node
    environment: {<<: *settings, GOSSIP_NODE_ID: b, GOSSIP_ADVERTISE: "b:7946"}
    ports: ["127.0.0.1:8947:7947", "127.0.0.1:8948:7948"]
    volumes: ["data-b:/data"]
  c:
    <<: *node
    environment: {<<: *settings, GOSSIP_NODE_ID: c, GOSSIP_ADVERTISE: "c:7946"}
    ports: ["127.0.0.1:9947:7947", "127.0.0.1:9948:7948"]
    volumes: ["data-c:/data"]

volumes:
  data-a:
  data-b:
  data-c:
