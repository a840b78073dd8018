# Three nodes with failover, TLS and shared tokens. See docs/operations/compose.md.
x-container: &container
  image: ${IMAGE:-replog}
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Add the settings of all nodes here, such as REPLOG_ELECTION_TIMEOUT: 5.
x-settings: &settings
  REPLOG_HOST: "" # node.toml has the address
  REPLOG_LOG_LEVEL: ${LOG_LEVEL:-info}
  REPLOG_LOG_FORMAT: ${LOG_FORMAT:-plain}

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 10s
  command: [serve, --config, /data/node.toml]

# A node's name works only inside Compose, so it becomes peer_url.
x-join: &join
  <<: *container
  depends_on:
    init: {condition: service_completed_successfully}
  entrypoint: [sh, -ec]
  command:
    - |
      grep -qs ^peer_url node.toml && exit
      replog join "$$NAME" --dir /data </cluster/cluster.secret
      sed -i s/^advertise_url/peer_url/ node.toml
      sync node.toml

services:
  # These four run `replog init` and `replog join` if their volume is new, and then exit.
  init:
    <<: *container
    build: .
    volumes: ["cluster:/data"]
    entrypoint: [sh, -ec]
    command: ["test -e cluster.secret || replog init node-1:8000 node-2:8001 node-3:8002"]

  join-1:
    <<: *join
    hostname: node-1
    volumes: ["node-1:/data", "cluster:/cluster"]
    environment: {NAME: "node-1:8000"}

  join-2:
    <<: *join
    hostname: node-2
    volumes: ["node-2:/data", "cluster:/cluster"]
    environment: {NAME: "node-2:8001"}

  join-3:
    <<: *join
    hostname: node-3
    volumes: ["node-3:/data", "cluster:/cluster"]
    environment: {NAME: "node-3:8002"}

  node-1:
    <<: *node
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${NODE_1_PORT:-8000}:8000"]
    volumes: ["node-1:/data"]
    depends_on:
      join-1: {condition: service_completed_successfully}
    environment:
      <<: *settings
      REPLOG_PORT: "8000"
      REPLOG_ADVERTISE_URL: https://${ADVERTISE_HOST:-localhost}:${NODE_1_PORT:-8000}

  node-2:
    <<: *node
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${NODE_2_PORT:-8001}:8001"]
    volumes: ["node-2:/data"]
    depends_on:
      join-2: {condition: service_completed_successfully}
    environment:
      <<: *settings
      REPLOG_PORT: "8001"
      REPLOG_ADVERTISE_URL: https://${ADVERTISE_HOST:-localhost}:${NODE_2_PORT:-8001}

  node-3:
    <<: *node
    ports: ["${BIND_ADDRESS:-127.0.0.1}:${NODE_3_PORT:-8002}:8002"]
    volumes: ["node-3:/data"]
    depends_on:
      join-3: {condition: service_completed_successfully}
    environment:
      <<: *settings
      REPLOG_PORT: "8002"
      REPLOG_ADVERTISE_URL: https://${ADVERTISE_HOST:-localhost}:${NODE_3_PORT:-8002}

  # Runs a command with the token of your shell: docker compose run --rm replog status
  replog:
    <<: *container
    profiles: [tools]
    command: [status]
    healthcheck: {disable: true}
    logging: {driver: none} # the output can contain a new token
    environment:
      REPLOG_URL: https://node-1:8000,https://node-2:8001,https://node-3:8002
      REPLOG_TOKEN:
      REPLOG_CA:

volumes:
  cluster:
  node-1:
  node-2:
  node-3:
