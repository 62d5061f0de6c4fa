# Three nodes on one machine. docs/getting-started/containers.md has the commands that make them a cluster.
# Keep this file in its own directory: with SELinux, the z option relabels that directory (not tested).

x-container: &container
  image: ${IMAGE:?write the name that docker load printed into the file .env}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: {memlock: 8388608} # secrets are locked in memory
  # Equal limits forbid swapping, and Docker has no other setting for that.
  mem_limit: 1024g
  memswap_limit: 1024g

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck: # healthy with a quorum. Compose restarts no unhealthy container, so a sealed node keeps waiting
    test: [CMD, nodectl, cluster, status, --wait, --timeout, 3s]
    interval: 10s

x-settings: &settings
  KEYCUSTODIAN_SEAL_SOURCE: file:/run/secrets/seal
  KEYCUSTODIAN_BACKUP_DIR: /var/backups/keycustodian
  KEYCUSTODIAN_TRANSIT_LISTEN: ":8200"
  KEYCUSTODIAN_API_CERT: /tls/cert.pem
  KEYCUSTODIAN_API_CERT_KEY: /tls/key.pem

services:
  a:
    <<: *node
    environment: {<<: *settings, KEYCUSTODIAN_NAME: a, KEYCUSTODIAN_ADVERTISE: "a:7400"}
    ports: ["127.0.0.1:8201:8200", "127.0.0.1:7411:7402"] # Transit, probes
    volumes:
      - data-a:/var/lib/keycustodian
      - backups-a:/var/backups/keycustodian
      - {type: bind, source: ./a.seal, target: /run/secrets/seal, read_only: true}
      - ./tls:/tls:ro,z
      - ./people:/people:ro,z
  b:
    <<: *node
    environment: {<<: *settings, KEYCUSTODIAN_NAME: b, KEYCUSTODIAN_ADVERTISE: "b:7400"}
    ports: ["127.0.0.1:8202:8200", "127.0.0.1:7412:7402"] # Transit, probes
    volumes:
      - data-b:/var/lib/keycustodian
      - backups-b:/var/backups/keycustodian
      - {type: bind, source: ./b.seal, target: /run/secrets/seal, read_only: true}
      - ./tls:/tls:ro,z
      - ./people:/people:ro,z
  c:
    <<: *node
    environment: {<<: *settings, KEYCUSTODIAN_NAME: c, KEYCUSTODIAN_ADVERTISE: "c:7400"}
    ports: ["127.0.0.1:8203:8200", "127.0.0.1:7413:7402"] # Transit, probes
    volumes:
      - data-c:/var/lib/keycustodian
      - backups-c:/var/backups/keycustodian
      - {type: bind, source: ./c.seal, target: /run/secrets/seal, read_only: true}
      - ./tls:/tls:ro,z
      - ./people:/people:ro,z

  # The operator's nodectl, with access to the nodes' network and the files in this directory.
  operator:
    <<: *container
    profiles: [operator]
    environment: {HOME: /work, NODECTL_ADDR: ""}
    healthcheck: {disable: true}
    working_dir: /work
    volumes: [".:/work:z"]

volumes: {data-a: {}, data-b: {}, data-c: {}, backups-a: {}, backups-b: {}, backups-c: {}}
