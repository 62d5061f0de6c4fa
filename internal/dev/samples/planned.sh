# Sets up a cluster in the present folder as the manual does, and leaves it in the middle of a plan. $1 is the URL of
# an issuer that has the certificate api.crt and signed the file jwt.
issuer=$1
stop() {
	for file in "$@"; do
		[ -e "$file" ] || continue
		pid=$(cat "$file")
		kill "$pid"
		while [ -e "$file" ]; do sleep 0.1; done
	done
}
trap 'stop D/*/pid; jobs -pr | xargs -r kill' EXIT
export NODECTL_CLUSTER=$PWD/D/cluster.json NODECTL_KEY=$PWD/alice.pem
bob() { nodectl --cluster bob.json --key bob.pem --timeout 3m "$@"; }
await() {
	local end=$((SECONDS + 90))
	until "$@"; do
		[ $SECONDS -lt $end ]
		sleep 0.1
	done
}
prepare() {
	local dir=$PWD/D/node-$1
	mkdir -p "$dir" D/seal copies
	nodectl node setup --name "node-$1" --config "$dir/config.yaml" --dir "$dir/data" --pid-file "$dir/pid" \
		--socket "$dir/socket" --listen "127.0.0.$1:27400" --transit-listen "127.0.0.$1:28200" \
		--api-cert "$PWD/D/api.crt" --api-cert-key "$PWD/D/api.key" --jwks-ca "$PWD/D/api.crt" \
		--jwks-hosts "${issuer#https://}" --seal-source "file:$PWD/D/seal/$1" --seal-copy copies "${@:2}" > "node-$1.code"
}

for name in alice bob carol; do nodectl person new $name --no-passphrase; done
for number in 1 2 3; do NODECTL_CLUSTER='' prepare $number --operator alice.person --operator bob.person; done
mkdir setup stolen
bob cluster setup $(cat ./*.code) ./*.person --dir setup --yes &
nodectl --timeout 3m cluster setup $(cat ./*.code) ./*.person --dir setup --yes
wait $!

nodectl client new --out app.pem
token() { nodectl client new --token --out "$1.token" | grep -oE '[0-9a-f]{64}'; }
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
bob plan approve apply.plan --yes
wait $!
nodectl export --out export.yaml
nodectl export --out export.json

vault() { curl --silent --show-error --fail-with-body --cacert D/api.crt "https://127.0.0.1:28200/v1/$1" --data "${@:2}"; }
field() { grep -o "\"$1\": *\"[^\"]*" | sed 's/.*"//'; }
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
nodectl --cluster bob.json --key bob.pem plan approve stolen.plan --dir stolen --yes &
await compgen -G "bob.json.plans/*/$(field id < stolen.plan)/step-9"
kill $author $!
wait
settled() { [ -z "$(nodectl ceremony list -o json | field state | grep approved)" ]; }
await settled
[ "$(nodectl dkek status -o json | field step)" = refill ]
cp alice.pem D/operator.pem
cp alice.person D/operator.pem.pub
date --utc +%FT%TZ > time
stop D/*/pid
rm D/*/data/node.log D/*/data-backups/* ./*/*.backup # other samples have backups, which are large
