# Three nodes on one machine. `./cluster start` creates the secrets, starts the nodes and bootstraps them.
name: multibeam

x-node: &node
  image: ${IMAGE:-localhost/multibeam}
  command: [serve, --config, /etc/multibeam/multibeam.toml]
  restart: unless-stopped
  # Longer than drain_ms and stop_deadline_ms together.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  healthcheck:
    test: [CMD, multibeam, ready]
    interval: 5s
    timeout: 5s

services:
  node-1:
    <<: *node
    environment:
      MULTIBEAM_CLUSTER_ADVERTISE: node-1:7401
      MULTIBEAM_CLUSTER_ADVERTISE_CLIENTS: 127.0.0.1:${CLIENTS_1:-7400}
      MULTIBEAM_CLUSTER_REDIRECT_RATE: ${REDIRECT_RATE:-1000}
    ports:
      - 127.0.0.1:${CLIENTS_1:-7400}:7400
      - 127.0.0.1:${ADMIN_1:-7480}:7480
      - 127.0.0.1:${API_1:-7481}:7481
    volumes:
      - ./multibeam.toml:/etc/multibeam/multibeam.toml:ro
      - secrets:/etc/multibeam/secrets:ro
      - data-1:/var/lib/multibeam

  node-2:
    <<: *node
    environment:
      MULTIBEAM_CLUSTER_ADVERTISE: node-2:7401
      MULTIBEAM_CLUSTER_ADVERTISE_CLIENTS: 127.0.0.1:${CLIENTS_2:-7410}
      MULTIBEAM_CLUSTER_REDIRECT_RATE: ${REDIRECT_RATE:-1000}
    ports:
      - 127.0.0.1:${CLIENTS_2:-7410}:7400
      - 127.0.0.1:${ADMIN_2:-7490}:7480
      - 127.0.0.1:${API_2:-7491}:7481
    volumes:
      - ./multibeam.toml:/etc/multibeam/multibeam.toml:ro
      - secrets:/etc/multibeam/secrets:ro
      - data-2:/var/lib/multibeam

  node-3:
    <<: *node
    environment:
      MULTIBEAM_CLUSTER_ADVERTISE: node-3:7401
      MULTIBEAM_CLUSTER_ADVERTISE_CLIENTS: 127.0.0.1:${CLIENTS_3:-7420}
      MULTIBEAM_CLUSTER_REDIRECT_RATE: ${REDIRECT_RATE:-1000}
    ports:
      - 127.0.0.1:${CLIENTS_3:-7420}:7400
      - 127.0.0.1:${ADMIN_3:-7500}:7480
      - 127.0.0.1:${API_3:-7501}:7481
    volumes:
      - ./multibeam.toml:/etc/multibeam/multibeam.toml:ro
      - secrets:/etc/multibeam/secrets:ro
      - data-3:/var/lib/multibeam

  # For commands that write or read the secrets.
  tool:
    image: ${IMAGE:-localhost/multibeam}
    profiles: [tool]
    network_mode: none
    volumes: [secrets:/etc/multibeam/secrets]

volumes:
  secrets: {}
  data-1: {}
  data-2: {}
  data-3: {}
