# Five custodians, each with a device and a disk of its own, on a network of their own:
#   docker compose -f docker/compose.yaml up --build
# DEVICE=soft, DEVICE=pkcs11 (SoftHSM2) or DEVICE=mixed gives them other devices than emulated
# SmartCard-HSMs. README.md beside this file has a tour. Store no real keys here.
x-node: &node
  image: keycustodian
  pull_policy: never # it is built here, and in no registry
  init: true
  read_only: true
  tmpfs: ["/run/pcscd:uid=7400,gid=7400", /tmp]
  cap_drop: [ALL]
  cap_add: [IPC_LOCK] # secrets are locked in memory
  # Equal limits forbid swapping, and Docker has no other setting for that.
  mem_limit: 1024g
  memswap_limit: 1024g
  stop_grace_period: 30s
x-environment: &environment
  DEVICE: ${DEVICE:-smartcard-hsm}
  TYPES: ${TYPES:-ecdsa-p256,aes-256}
  TAKES: ${TAKES:-0s} # a use of a key in an emulated card; real ones reportedly need 170ms for a P-256 signature

services:
  a:
    <<: *node
    build:
      context: ..
      dockerfile: docker/Dockerfile
      target: ${TARGET:-release}
      args:
        BASE_IMAGE: ${BASE_IMAGE:-debian:bookworm-slim}
    container_name: custodian-a
    environment: {<<: *environment, NAME: a, PEER: 10.74.0.11, EDGE: 10.75.0.11}
    networks: {peers: {ipv4_address: 10.74.0.11}, edge: {ipv4_address: 10.75.0.11}}
    ports: ["127.0.0.1:7501:7500"]
    volumes: ["data-a:/data", "beside-a:/beside"]
  b:
    <<: *node
    container_name: custodian-b
    environment: {<<: *environment, NAME: b, PEER: 10.74.0.12, EDGE: 10.75.0.12}
    networks: {peers: {ipv4_address: 10.74.0.12}, edge: {ipv4_address: 10.75.0.12}}
    ports: ["127.0.0.1:7502:7500"]
    volumes: ["data-b:/data", "beside-b:/beside"]
  c:
    <<: *node
    container_name: custodian-c
    environment: {<<: *environment, NAME: c, PEER: 10.74.0.13, EDGE: 10.75.0.13}
    networks: {peers: {ipv4_address: 10.74.0.13}, edge: {ipv4_address: 10.75.0.13}}
    ports: ["127.0.0.1:7503:7500"]
    volumes: ["data-c:/data", "beside-c:/beside"]
  d:
    <<: *node
    container_name: custodian-d
    environment: {<<: *environment, NAME: d, PEER: 10.74.0.14, EDGE: 10.75.0.14}
    networks: {peers: {ipv4_address: 10.74.0.14}, edge: {ipv4_address: 10.75.0.14}}
    ports: ["127.0.0.1:7504:7500"]
    volumes: ["data-d:/data", "beside-d:/beside"]
  e:
    <<: *node
    container_name: custodian-e
    environment: {<<: *environment, NAME: e, PEER: 10.74.0.15, EDGE: 10.75.0.15}
    networks: {peers: {ipv4_address: 10.74.0.15}, edge: {ipv4_address: 10.75.0.15}}
    ports: ["127.0.0.1:7505:7500"]
    volumes: ["data-e:/data", "beside-e:/beside"]

  # Makes them a cluster, and ends.
  setup:
    image: keycustodian
    pull_policy: never
    container_name: custodian-setup
    entrypoint: [setup.sh]
    read_only: true
    tmpfs: [/data, /beside] # else the image's volumes, which would stay behind
    depends_on:
      a: {condition: service_healthy}
      b: {condition: service_healthy}
      c: {condition: service_healthy}
      d: {condition: service_healthy}
      e: {condition: service_healthy}
    cap_drop: [ALL]
    cap_add: [IPC_LOCK]
    networks: [edge]
    volumes: ["operator:/operator", "beside-a:/nodes/a", "beside-b:/nodes/b", "beside-c:/nodes/c", "beside-d:/nodes/d", "beside-e:/nodes/e"]

networks:
  peers:
    internal: true
    ipam: {config: [{subnet: 10.74.0.0/24}]}
  edge:
    ipam: {config: [{subnet: 10.75.0.0/24}]}

volumes: {data-a: , data-b: , data-c: , data-d: , data-e: , beside-a: , beside-b: , beside-c: , beside-d: , beside-e: , operator: }
