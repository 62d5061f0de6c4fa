# Continues setup.sh. It applies a file, and leaves the cluster in the middle of a replacement.
mkdir stolen
nodectl client new --out app.pem
login="issuer: \"$issuer\", audience: keycustodian, claims: {sub: shop}"
cat > applied.yaml <<END
roles:
  program: {verbs: [sign, encrypt, decrypt, list], prefixes: [transit/]}
clients:
  app: {public: app.pem.pub, role: program, ends: $(date -d '7000 days' +%F)}
  web: {auth: token, fingerprint: $(token web), role: program, ends: never, limits: {transit/*: {rate: 500/10s}}}
  expiring: {auth: token, fingerprint: $(token expiring), role: program, ends: $(date -d '7000 days' +%F)}
  pinned: {login: {$login, issuer-keys: jwks.json}, role: program}
  fetched: {login: {$login, jwks-url: "$issuer/keys"}, role: program}
keys:
  transit/data: {type: aes-256, rotate-every: 3650d, labels: {env: test}}
  transit/named: {type: ecdsa-p256, clients: [app], copies: 2}
  ca/root: {type: ecdsa-p256}
rules:
  ca/root: {approvals: 2, approvers: [alice, bob]}
version: 1
END
nodectl apply applied.yaml --diff || [ $? = 7 ]
nodectl --timeout 3m apply applied.yaml --plan-out apply.plan --yes &
await test -e apply.plan
bob approve apply.plan --yes
wait $!
nodectl export --out export.yaml
nodectl export --out export.json

vault auth/jwt/login "{\"role\": \"fetched\", \"jwt\": \"$(cat jwt)\"}" | field client_token > session.token
vault transit/encrypt/data "{\"plaintext\": \"$(echo old plaintext | base64)\"}" --header "X-Vault-Token: $(cat web.token)" |
	field ciphertext > ciphertext

# Both operators stop at step 9, which loads the new DKEK into the first device.
stop D/node-3/pid
rm -r D/node-3 D/seal/3
prepare 4 --cluster D/cluster.json
await nodectl node replace node-3 --stolen --with "$(cat node-4.code)" ./*.person --dry-run
nodectl node replace node-3 --stolen --with "$(cat node-4.code)" ./*.person --dir stolen --plan-out stolen.plan --yes &
author=$!
await test -e stolen.plan
nodectl --cluster bob.json --key bob.pem approve stolen.plan --dir stolen --yes &
await compgen -G "bob.json.plans/*/$(field id < stolen.plan)/step-9"
kill $author $!
wait
await settled
[ "$(nodectl dkek status -o json | field step)" = refill ]
finish
