# Five independent nodes to lock on: no replicas, no cluster, nothing shared. This file is self-contained.
#
#   docker compose -f docker/compose.yaml up -d        (docker-compose with a hyphen works as well)
#   docker compose -f docker/compose.yaml down -v
#
#   QUORLOCK_REDIS_IMAGE     what to run; where nothing can be pulled, docker/node-image makes one
#   QUORLOCK_BIND            the address of this machine that the ports are opened on
#   QUORLOCK_PORT_1 .. _5    the ports
#   QUORLOCK_SUBNET          the nodes' private network, if the default one is taken here

x-node: &node
  image: ${QUORLOCK_REDIS_IMAGE:-redis:8}
  # The settings are arguments because the server's user may not be allowed to read a mounted file.
  command: [
    "redis-server",
    # Nothing is written to disk, so a restarted container is empty, as a crashed machine may be.
    "--save", "", "--appendonly", "no",
    # A full node refuses locks. Any other policy may evict a lock that is held.
    "--maxmemory", "64mb", "--maxmemory-policy", "noeviction",
    # There is no password: the network is private, and the ports are published on loopback by default.
    "--protected-mode", "no",
  ]
  networks: [nodes]
  # What a node has forgotten that comes back, it does not vote on for a while: start it by hand to see that.
  restart: "no"
  healthcheck:
    # Without a shell: an image made by docker/node-image has none.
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
