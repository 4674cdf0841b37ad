# A cluster of three nodes on one machine, to try out. From the top folder of the repository:
#   docker compose -f cli/packaging/compose.yaml up --detach --wait
#   seq 1000 | docker compose -f cli/packaging/compose.yaml exec -T node-1 cairnlog append
#   docker compose -f cli/packaging/compose.yaml exec node-1 cairnlog status
#   docker compose -f cli/packaging/compose.yaml down --volumes
#
# Kafka clients use 127.0.0.1:9092 on the host, and node-1:19092 in other containers.
#
# Every client in the network of these containers can read, change and delete all streams, without TLS or a token.
# Connections through a published port can come from that network's gateway, so publish ports only on 127.0.0.1.
# This applies to Kafka, and also to HTTP if you set CAIRNLOG_HTTP, even just for metrics.
# It includes the streams that are already in the volumes. To refuse these clients, remove CAIRNLOG_TRUST_NETWORK.
#
# All containers share one folder of certificates. On three machines, give each node only its own.
name: cairnlog

x-node: &node
  image: cairnlog
  # Each setting of `cairnlog serve` has a variable, such as `CAIRNLOG_KAFKA_KEEP_FOR: 7d`.
  environment:
    CAIRNLOG_PEER: 1=node-1:7400 2=node-2:7400 3=node-3:7400
    # The subnet under `networks`. It includes the gateway, from which the clients on the host connect.
    CAIRNLOG_TRUST_NETWORK: 10.213.74.0/24
    # For the commands of clients. `serve` has a flag for its certificates.
    CAIRNLOG_SERVER: node-1:7400,node-2:7400,node-3:7400
    CAIRNLOG_TLS_DIR: /etc/cairnlog/tls/client
  healthcheck:
    test: ["CMD", "cairnlog", "ready"]
    interval: 5s
    start_period: 30s
  # A leader hands over before it stops.
  stop_grace_period: 60s
  restart: unless-stopped
  depends_on:
    certificates:
      condition: service_completed_successfully

services:
  certificates:
    image: cairnlog
    build:
      context: ../..
      dockerfile: cli/packaging/Containerfile
    # It runs at each `up`.
    entrypoint: ["sh", "-c", "test -e /etc/cairnlog/tls/client || exec cairnlog cert create --out /etc/cairnlog/tls --nodes 3"]
    volumes: ["tls:/etc/cairnlog/tls"]
  node-1:
    <<: *node
    command: serve --dir /var/lib/cairnlog/log --node-id 1 --tls-dir /etc/cairnlog/tls/node-1 --kafka 0.0.0.0:9092=127.0.0.1:9092 --kafka 0.0.0.0:19092=node-1:19092
    ports: ["127.0.0.1:9092:9092"]
    volumes: ["tls:/etc/cairnlog/tls", "log-1:/var/lib/cairnlog"]
  node-2:
    <<: *node
    command: serve --dir /var/lib/cairnlog/log --node-id 2 --tls-dir /etc/cairnlog/tls/node-2 --kafka 0.0.0.0:9093=127.0.0.1:9093 --kafka 0.0.0.0:19092=node-2:19092
    ports: ["127.0.0.1:9093:9093"]
    volumes: ["tls:/etc/cairnlog/tls", "log-2:/var/lib/cairnlog"]
  node-3:
    <<: *node
    command: serve --dir /var/lib/cairnlog/log --node-id 3 --tls-dir /etc/cairnlog/tls/node-3 --kafka 0.0.0.0:9094=127.0.0.1:9094 --kafka 0.0.0.0:19092=node-3:19092
    ports: ["127.0.0.1:9094:9094"]
    volumes: ["tls:/etc/cairnlog/tls", "log-3:/var/lib/cairnlog"]

# If this subnet conflicts with another network, change it here and in CAIRNLOG_TRUST_NETWORK.
# An existing network may keep its subnet, and the nodes then refuse Kafka clients: run `down`, without --volumes, and `up`.
# podman-compose 1.0.3 ignores `ipam`, so first run: podman network create --subnet 10.213.74.0/24 cairnlog_default
networks:
  default:
    name: cairnlog_default
    ipam:
      config:
        - subnet: 10.213.74.0/24

volumes:
  tls:
  log-1:
  log-2:
  log-3:
