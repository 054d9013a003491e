# Runs a Sentinel group: one primary, two replicas and three sentinels. This file is self-contained.
#
#   docker compose -f docker/sentinel.yaml up -d        (docker-compose also works)
#   export QUORLOCK_NODES=redis+sentinel://127.0.0.1:27011,127.0.0.1:27012,127.0.0.1:27013/locks
#   docker compose -f docker/sentinel.yaml down -v
#
#   QUORLOCK_REDIS_IMAGE     the image to run; if you cannot pull one, build one with docker/node-image
#   QUORLOCK_SENTINEL_PORTS  the first digits of the sentinels' ports, which end in 1, 2 and 3
#   QUORLOCK_SERVER_PORTS    the first digits of the servers' ports, which end in 1, 2 and 3

x-member: &member
  image: ${QUORLOCK_REDIS_IMAGE:-redis:8}
  user: "999"
  # Sentinel records each failover in the configuration files, so they are written only on the first
  # start and then kept in a volume. A sentinel that forgets a failover can cause two lock holders.
  entrypoint:
    - sh
    - -c
    - |
      [ -s /data/redis.conf ] || printf '%s\n' "port $$PORT" "$$SETTINGS" "$$ROLE" >/data/redis.conf
      exec redis-server /data/redis.conf $$MODE
  network_mode: service:network
  depends_on: [network]
  # A stopped member stays down. Start it manually to watch it rejoin the group.
  restart: "no"
  healthcheck:
    test: ["CMD", "sh", "-c", "redis-cli -p $$PORT ping"]
    interval: 2s
    timeout: 1s
    retries: 5

# No password is set, because the ports are published only on loopback.
x-server: &server
  SETTINGS: |
    protected-mode no
    save ""
    maxmemory 64mb
    maxmemory-policy noeviction
    repl-diskless-sync-delay 0

x-replica: &replica
  <<: *server
  ROLE: replicaof 127.0.0.1 ${QUORLOCK_SERVER_PORTS:-701}1

x-sentinel: &sentinel
  MODE: --sentinel
  SETTINGS: |
    protected-mode no
    sentinel monitor locks 127.0.0.1 ${QUORLOCK_SERVER_PORTS:-701}1 2
    sentinel down-after-milliseconds locks 3000
    sentinel failover-timeout locks 10000

services:
  # Clients connect to the addresses that the sentinels announce. All members share this container's
  # network, so each has the same address, 127.0.0.1:PORT, inside and outside the containers.
  network:
    image: ${QUORLOCK_REDIS_IMAGE:-redis:8}
    user: "999"
    entrypoint: ["sh", "-c", "read -r never"]
    stdin_open: true
    stop_signal: SIGKILL
    ports:
      - "127.0.0.1:${QUORLOCK_SERVER_PORTS:-701}1-${QUORLOCK_SERVER_PORTS:-701}3:${QUORLOCK_SERVER_PORTS:-701}1-${QUORLOCK_SERVER_PORTS:-701}3"
      - "127.0.0.1:${QUORLOCK_SENTINEL_PORTS:-2701}1-${QUORLOCK_SENTINEL_PORTS:-2701}3:${QUORLOCK_SENTINEL_PORTS:-2701}1-${QUORLOCK_SENTINEL_PORTS:-2701}3"
  server-1:
    <<: *member
    environment:
      <<: *server
      PORT: ${QUORLOCK_SERVER_PORTS:-701}1
    volumes: ["server-1:/data"]
  server-2:
    <<: *member
    environment:
      <<: *replica
      PORT: ${QUORLOCK_SERVER_PORTS:-701}2
    volumes: ["server-2:/data"]
  server-3:
    <<: *member
    environment:
      <<: *replica
      PORT: ${QUORLOCK_SERVER_PORTS:-701}3
    volumes: ["server-3:/data"]
  sentinel-1:
    <<: *member
    environment:
      <<: *sentinel
      PORT: ${QUORLOCK_SENTINEL_PORTS:-2701}1
    volumes: ["sentinel-1:/data"]
  sentinel-2:
    <<: *member
    environment:
      <<: *sentinel
      PORT: ${QUORLOCK_SENTINEL_PORTS:-2701}2
    volumes: ["sentinel-2:/data"]
  sentinel-3:
    <<: *member
    environment:
      <<: *sentinel
      PORT: ${QUORLOCK_SENTINEL_PORTS:-2701}3
    volumes: ["sentinel-3:/data"]

volumes:
  server-1:
  server-2:
  server-3:
  sentinel-1:
  sentinel-2:
  sentinel-3:
