# Never edit this file: tests compare its hash with the one that each release computes.
policy: {approvals: 2, copies: 3, threshold: 0, stale-for: 1h, delete-after: 7d, legacy: [rsa-1024], dual-control: false}
roles:
  reader: {verbs: all, prefixes: [db/], limits: {"db/*": {rate: 5/10m}}}
clients:
  app:
    public: app.pub
    role: reader
    ends: never
    limits:
      "*": {hours: 08:00-18:00, days: "mon,sat", zone: UTC}
      db/old: none
  auditor: {role: auditor, fingerprint: "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}
  ci:
    role: reader
    login:
      issuer: https://issuer.example
      audience: <a&b>
      jwks-url: https://issuer.example/keys
      claims: {sub: ci}
      claim-patterns: {}
  job:
    role: reader
    login:
      issuer: https://issuer.example
      audience: jobs
      issuer-keys: app.pub
      claim-patterns: {sub: ["job/*"]}
      session-length: 1h
  web:
    role: reader
    auth: token
    fingerprint: "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"
    clusters: ["cccccccccccccccccccccccccccccccc"]
    ends: 2040-01-31
keys:
  db/all: {type: aes-256, usage: [mac], legacy: false, labels: {city: Zürich}, copies: 0, clients: [app], rotate-every: 90d}
  db/empty: {type: aes-256, labels: {}, clients: any, rotate-every: none}
  db/plain: {type: ed25519}
rules:
  db/all: {approvals: 1, approvers: [alice, bob=dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd], exclude-asker: true}
  db/plain: none
version: 1
