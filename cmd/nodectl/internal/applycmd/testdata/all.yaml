# Every field of the file.
policy:
  approvals: 2
  dual-control: true
  copies: 010
  threshold: 0
  stale-for: 0s
  delete-after: 2 weeks
  legacy: [rsa-1024, ecdsa-p192]
roles:
  signer:
    verbs: [list, sign]
    prefixes: [other/]
    limits:
      "*": {hours: 8-0, days: "sat-mon,sun", zone: UTC}
      db/*: {rate: 1/h}
clients:
  no:
    public: app.pub
    role: signer
    prefixes:
      - db/main
      - 007
    limits:
      db/*: {rate: 500/10s}
      db/old: none
keys:
  1e3: &usual
    type: ecdsa-p256
    clients: [no]
    rotate-every: 90d
  null:
    <<: *usual
    usage: [verify, sign]
    legacy: false
    copies: 2
    clients: any
    rotate-every: none
    labels: {version: 1.10, city: Zürich}
rules:
  1e3: {approvals: 1, approvers: [bob, alice], exclude-asker: true}
  old: none
version: 1
