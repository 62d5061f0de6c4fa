# /etc/keycustodian/config.yaml: one node. Every field is also a flag of
# `nodectl run` and an environment variable (listen is KEYCUSTODIAN_LISTEN). All settings: docs/reference/settings.md.
name: a
dir: /var/lib/keycustodian
listen: 10.0.0.1:7400
# Other addresses to try, if members' addresses change while they are stopped: docs/tasks/members.md.
# peers: 10.0.0.2:7400, 10.0.0.3:7400
socket: /run/keycustodian/socket
seal-source: credential:seal
# A software device without a seal-source is sealed by the node's own secret. Other devices: docs/reference/devices.md.
device: soft:/var/lib/keycustodian/device
# device: pkcs11:serial=0123456789abcdef?module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=credential:pin
# A spare token for verifying shares, if the device is a card or token. It is erased on every use.
# Without a spare, use the value memory: docs/tasks/smartcard-hsm.md#the-scratch-device.
# scratch: smartcard-hsm:serial=DENK0100001?pin-source=credential:scratch-pin&so-pin-source=credential:so-pin
# Start a drill 30 days after the last successful one. Each drill requires approval: docs/tasks/backups.md#run-a-drill.
# drill-every: 30d
# Scheduled backups: docs/tasks/backups.md#schedule-backups. The unit needs ReadWritePaths= for the directory.
# backup-dir: /var/backups/keycustodian
# backup-every: 1d
# backup-keep: 30
# Audit every change and key operation: docs/tasks/audit.md. A request fails if a required sink cannot record it.
# audit-required: file:/var/log/keycustodian/audit.jsonl
# audit-best-effort: syslog+tls://logs.example
# How long to retain audit records of changes in the data directory. The default is for ever.
# audit-keep: 400d
# An ordinary certificate for browsers and monitoring; it may be renewed in place: docs/integration/transit.md#the-certificate.
# api-cert: /etc/keycustodian/fullchain.pem
# api-cert-key: /etc/keycustodian/privkey.pem
# Hosts from which the keys of JWT issuers may be fetched, and their private CA: docs/integration/transit.md.
# jwks-hosts: issuer.example
# jwks-ca: /etc/keycustodian/issuers.pem
# Vault's Transit API for clients with a token, under that certificate.
# transit-listen: :8200

# Liveness and readiness probes in plain HTTP, also while the node is sealed.
# health-listen: 127.0.0.1:7402
