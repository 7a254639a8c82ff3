# Three nodes on one host, for evaluation only: docker compose -f deploy/compose/compose.yaml up.
# Load the image of deploy/release first: docker load -i kvindex-0.1.0-image-amd64.tar.
# Register engines on the same network at any node: kvindex register, or [[workers]] in a file.
name: kvindex

x-node: &node
  image: ${KVINDEX_IMAGE:-kvindex:0.1.0}
  command: ["serve"]
  restart: unless-stopped
  # Time to end open calls, transfer leadership and close the log.
  stop_grace_period: 45s
  read_only: true
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]
  mem_limit: 2g
  healthcheck:
    test: ["CMD", "kvindex", "workers"]
    interval: 5s
    timeout: 3s
    start_period: 30s

x-settings: &settings
  KVINDEX_LISTEN: "[::]:9590"
  KVINDEX_CLUSTER_LISTEN: "[::]:9591"
  KVINDEX_CLUSTER_PEERS: "node-1:9591,node-2:9591,node-3:9591"
  KVINDEX_DATA_DIR: /var/lib/kvindex/node
  KVINDEX_LOG_FORMAT: json
  # The next two settings trust every container of this project's network, every user of this host, and the visitors of
  # a proxy here. For production, replace them with tokens and TLS: docs/operate/security.md.
  # Allows queries and changes without a token. Calls from the host and from other containers do not come from loopback.
  KVINDEX_ACCESS_REMOTE_CHANGES: "true"
  # Allows a peer port without TLS. It is not published on the host.
  KVINDEX_CLUSTER_ALLOW_PLAINTEXT: "true"

services:
  node-1:
    <<: *node
    environment:
      <<: *settings
      KVINDEX_ADVERTISE: node-1:9590
      KVINDEX_CLUSTER_ADVERTISE: node-1:9591
    ports: ["127.0.0.1:9590:9590"]
    volumes: ["node-1:/var/lib/kvindex"]
  node-2:
    <<: *node
    environment:
      <<: *settings
      KVINDEX_ADVERTISE: node-2:9590
      KVINDEX_CLUSTER_ADVERTISE: node-2:9591
    ports: ["127.0.0.1:9690:9590"]
    volumes: ["node-2:/var/lib/kvindex"]
  node-3:
    <<: *node
    environment:
      <<: *settings
      KVINDEX_ADVERTISE: node-3:9590
      KVINDEX_CLUSTER_ADVERTISE: node-3:9591
    ports: ["127.0.0.1:9790:9590"]
    volumes: ["node-3:/var/lib/kvindex"]

volumes:
  node-1:
  node-2:
  node-3:
