# Three servers of one cluster, with a NATS server beside them:
#   export CLUSTER_SECRET=$(openssl rand -hex 16)
#   docker compose -f deploy/container/compose-cluster.yaml up
# Each server has a port of its own, which is the same inside and outside. So clients on this machine reach them all.
name: liftbridge-cluster

x-server: &server
  image: liftbridge
  build: {context: ../.., dockerfile: deploy/container/Dockerfile}
  depends_on: {nats: {condition: service_healthy}}
  stop_grace_period: 60s
  restart: unless-stopped

x-environment: &environment
  LIFTBRIDGE_NATS_SERVERS: nats://nats:4222
  LIFTBRIDGE_CLUSTERING_RAFT_BOOTSTRAP_PEERS: liftbridge-1,liftbridge-2,liftbridge-3
  LIFTBRIDGE_CLUSTERING_SECRET: ${CLUSTER_SECRET:?a secret of at least 16 characters that only the servers know}
  LIFTBRIDGE_CURSORS_STREAM_PARTITIONS: "8"
  LIFTBRIDGE_ACTIVITY_STREAM_ENABLED: "true"
  # What clients on this machine are told. For others, its name or address.
  LIFTBRIDGE_HOST: localhost

services:
  nats:
    image: nats:2.15-alpine
    command: [--http_port, "8222"]
    ports: ["127.0.0.1:4222:4222"]
    healthcheck:
      test: [CMD, wget, --quiet, --spider, "http://127.0.0.1:8222/healthz"]
      interval: 2s

  liftbridge-1:
    <<: *server
    environment:
      <<: *environment
      LIFTBRIDGE_CLUSTERING_SERVER_ID: liftbridge-1
      LIFTBRIDGE_CLUSTERING_HOST: liftbridge-1
      LIFTBRIDGE_LISTEN: ":9292"
      LIFTBRIDGE_PORT: "9292"
    ports: ["127.0.0.1:9292:9292"]
    volumes: ["data-1:/var/lib/liftbridge"]

  liftbridge-2:
    <<: *server
    environment:
      <<: *environment
      LIFTBRIDGE_CLUSTERING_SERVER_ID: liftbridge-2
      LIFTBRIDGE_CLUSTERING_HOST: liftbridge-2
      LIFTBRIDGE_LISTEN: ":9293"
      LIFTBRIDGE_PORT: "9293"
    ports: ["127.0.0.1:9293:9293"]
    volumes: ["data-2:/var/lib/liftbridge"]

  liftbridge-3:
    <<: *server
    environment:
      <<: *environment
      LIFTBRIDGE_CLUSTERING_SERVER_ID: liftbridge-3
      LIFTBRIDGE_CLUSTERING_HOST: liftbridge-3
      LIFTBRIDGE_LISTEN: ":9294"
      LIFTBRIDGE_PORT: "9294"
    ports: ["127.0.0.1:9294:9294"]
    volumes: ["data-3:/var/lib/liftbridge"]

volumes:
  data-1:
  data-2:
  data-3:
