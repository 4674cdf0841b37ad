# A cluster of three nodes on one machine, to try out. From the top folder of the repository:
#   docker compose -f cli/packaging/compose.yaml up --detach --wait
#   seq 1000 | docker compose -f cli/packaging/compose.yaml exec -T node-1 cairnlog append
#   docker compose -f cli/packaging/compose.yaml exec node-1 cairnlog status
#   docker compose -f cli/packaging/compose.yaml down --volumes
#
# All containers share one folder of certificates. On three machines, give each node only its own.
name: cairnlog

x-node: &node
  image: cairnlog
  environment:
    CAIRNLOG_PEER: 1=node-1:7400 2=node-2:7400 3=node-3:7400
    # `compact = true` for a new cluster. One that is already in the volumes stays as it is.
    CAIRNLOG_COMPACT_NEW: "on"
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
    entrypoint: ["sh", "-c", "test -e /etc/cairnlog/tls/client || exec cairnlog cert dev --out /etc/cairnlog/tls --nodes 3"]
    volumes: ["tls:/etc/cairnlog/tls"]
  node-1:
    <<: *node
    command: serve --dir /var/lib/cairnlog/log --node-id 1 --tls-dir /etc/cairnlog/tls/node-1
    volumes: ["tls:/etc/cairnlog/tls", "log-1:/var/lib/cairnlog"]
  node-2:
    <<: *node
    command: serve --dir /var/lib/cairnlog/log --node-id 2 --tls-dir /etc/cairnlog/tls/node-2
    volumes: ["tls:/etc/cairnlog/tls", "log-2:/var/lib/cairnlog"]
  node-3:
    <<: *node
    command: serve --dir /var/lib/cairnlog/log --node-id 3 --tls-dir /etc/cairnlog/tls/node-3
    volumes: ["tls:/etc/cairnlog/tls", "log-3:/var/lib/cairnlog"]

volumes:
  tls:
  log-1:
  log-2:
  log-3:
