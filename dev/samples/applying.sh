# Continues setup.sh. A fetcher stores two backups, and then an apply is interrupted while it waits for an approval.
nodectl client new --out offsite.pem
nodectl client new --out app.pem
cat > first.yaml <<END
clients:
  offsite: {public: offsite.pem.pub, role: fetcher}
  app: {public: app.pem.pub, verbs: [sign, encrypt, decrypt], prefixes: [transit/]}
version: 1
END
approved apply first.yaml
rm approved.plan first.yaml
cp D/cluster.json offsite.json
mkdir -p offsite/backups
for key in first second; do
	nodectl key create "fetched/$key" --type ecdsa-p256
	nodectl --cluster offsite.json --key offsite.pem cluster backup fetch --dir offsite/backups --once
done

# A plan is identified by a hash of what the file describes, so this file has every section and every kind of client.
login="issuer: \"$issuer\", audience: keycustodian, claims: {sub: shop}, issuer-keys: jwks.json"
cat > applied.yaml <<END
policy: {copies: 2}
roles:
  program: {verbs: [encrypt, decrypt], prefixes: [transit/]}
clients:
  offsite: {public: offsite.pem.pub, role: fetcher}
  app: {public: app.pem.pub, role: program}
  web: {auth: token, fingerprint: $(token web), role: program, ends: never, limits: {transit/*: {rate: 500/10s}}}
  shop: {login: {$login}, role: program, ends: $(date -d '7000 days' +%F)}
keys:
  transit/data: {type: aes-256, rotate-every: 3650d, labels: {env: test}, clients: [app]}
  ca/root: {type: ecdsa-p256, copies: 3}
rules:
  ca/root: {approvals: 2, approvers: [alice, bob]}
version: 1
END
# The first step takes a permission from app, which needs no approval. The second waits for bob.
nodectl apply applied.yaml --plan-out apply.plan --yes &
await test -e apply.plan
await compgen -G "D/cluster.json.plans/*/$(field id < apply.plan)/step-2"
waiting() { nodectl ceremony list -o json | field state | grep -x open; }
await waiting
kill $!
wait
finish
