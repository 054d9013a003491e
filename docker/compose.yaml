# Runs five independent Redis nodes, without replication or clustering. This file is self-contained.
#
#   docker compose -f docker/compose.yaml up -d        (docker-compose also works)
#   docker compose -f docker/compose.yaml down -v
#
#   QUORLOCK_REDIS_IMAGE     the image to run; if you cannot pull one, build one with docker/node-image
#   QUORLOCK_BIND            the host address on which the ports are published
#   QUORLOCK_PORT_1 .. _5    the host port of each node
#   QUORLOCK_SUBNET          the subnet of the nodes' private network, if the default is already in use

x-node: &node
  image: ${QUORLOCK_REDIS_IMAGE:-redis:8}
  # The settings are passed as arguments because the server's user may not be allowed to read a mounted file.
  command: [
    "redis-server",
    # Persistence is off, so a restarted container is empty, as a server may be after a crash.
    "--save", "", "--appendonly", "no",
    # With noeviction, a full node rejects new locks. Any other policy could evict a held lock.
    "--maxmemory", "64mb", "--maxmemory-policy", "noeviction",
    # No password is set, because the network is private and the ports are published on loopback by default.
    "--protected-mode", "no",
  ]
  networks: [nodes]
  # A stopped node stays down. Start it manually to watch it go through quarantine.
  restart: "no"
  healthcheck:
    # Avoid CMD-SHELL, so that the image needs no /bin/sh.
    test: ["CMD", "redis-cli", "ping"]
    interval: 2s
    timeout: 1s
    retries: 5

services:
  node-1:
    <<: *node
    ports: ["${QUORLOCK_BIND:-127.0.0.1}:${QUORLOCK_PORT_1:-7001}:6379"]
  node-2:
    <<: *node
    ports: ["${QUORLOCK_BIND:-127.0.0.1}:${QUORLOCK_PORT_2:-7002}:6379"]
  node-3:
    <<: *node
    ports: ["${QUORLOCK_BIND:-127.0.0.1}:${QUORLOCK_PORT_3:-7003}:6379"]
  node-4:
    <<: *node
    ports: ["${QUORLOCK_BIND:-127.0.0.1}:${QUORLOCK_PORT_4:-7004}:6379"]
  node-5:
    <<: *node
    ports: ["${QUORLOCK_BIND:-127.0.0.1}:${QUORLOCK_PORT_5:-7005}:6379"]

networks:
  nodes:
    ipam:
      config:
        - subnet: ${QUORLOCK_SUBNET:-10.213.77.0/24}
