# One server with a NATS server beside it: docker compose -f deploy/container/compose.yaml up
name: liftbridge

services:
  nats:
    image: nats:2.15-alpine
    command: [--http_port, "8222"]
    ports: ["127.0.0.1:4222:4222"]
    healthcheck:
      test: [CMD, wget, --quiet, --spider, "http://127.0.0.1:8222/healthz"]
      interval: 2s

  liftbridge:
    image: liftbridge
    build: {context: ../.., dockerfile: deploy/container/Dockerfile}
    depends_on: {nats: {condition: service_healthy}}
    environment:
      LIFTBRIDGE_NATS_SERVERS: nats://nats:4222
      LIFTBRIDGE_CLUSTERING_RAFT_BOOTSTRAP_SEED: "true"
      LIFTBRIDGE_CURSORS_STREAM_PARTITIONS: "8"
      LIFTBRIDGE_ACTIVITY_STREAM_ENABLED: "true"
    ports: ["127.0.0.1:9292:9292", "127.0.0.1:9300:9300"]
    volumes: ["data:/var/lib/liftbridge"]
    stop_grace_period: 60s
    restart: unless-stopped

volumes:
  data:
