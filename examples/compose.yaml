# A three-node cluster on one host, with encryption and authentication. See docs/operate/containers.md.
#
# In this directory:
#   danube-raft key new
#   docker compose up --wait
#   export DANUBE_RAFT_KEY_FILE=$PWD/admin.key
#   export DANUBE_RAFT_ENDPOINTS=127.0.0.1:7750,127.0.0.1:7751,127.0.0.1:7752
#   danube-raft members
name: danube-raft

x-container: &container
  image: danube-raft
  pull_policy: never # the service `key` builds it
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  restart: unless-stopped
  depends_on:
    key: {condition: service_completed_successfully}

x-settings: &settings
  DANUBE_RAFT_SEED_NODES: node1:7650,node2:7650,node3:7650
  DANUBE_RAFT_CLUSTER_KEY_FILE: /keys/cluster.key

services:
  # Compose mounts a secret with the owner and mode that it has on the host, where only you can read it. This service
  # copies it for the nodes' group, and exits. Nothing else runs as root.
  key:
    <<: *container
    build: {context: .., dockerfile: Containerfile}
    entrypoint: [install, -m, "0440", /run/secrets/cluster.key, /keys/cluster.key]
    user: "0:1000"
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    healthcheck: {disable: true}
    secrets: [cluster.key]
    volumes: ["keys:/keys"]

  # Each node advertises its published port, because clients on the host connect to the members that they discover.
  node1:
    <<: *node
    environment:
      <<: *settings
      DANUBE_RAFT_RAFT_ADVERTISE: node1:7650
      DANUBE_RAFT_CLIENT_ADVERTISE: 127.0.0.1:7750
    ports: ["127.0.0.1:7750:7750"]
    volumes: ["node1:/var/lib/danube-raft", "keys:/keys:ro"]

  node2:
    <<: *node
    environment:
      <<: *settings
      DANUBE_RAFT_RAFT_ADVERTISE: node2:7650
      DANUBE_RAFT_CLIENT_ADVERTISE: 127.0.0.1:7751
    ports: ["127.0.0.1:7751:7750"]
    volumes: ["node2:/var/lib/danube-raft", "keys:/keys:ro"]

  node3:
    <<: *node
    environment:
      <<: *settings
      DANUBE_RAFT_RAFT_ADVERTISE: node3:7650
      DANUBE_RAFT_CLIENT_ADVERTISE: 127.0.0.1:7752
    ports: ["127.0.0.1:7752:7750"]
    volumes: ["node3:/var/lib/danube-raft", "keys:/keys:ro"]

secrets:
  cluster.key: {file: cluster.key}

volumes:
  keys:
  node1:
  node2:
  node3:
