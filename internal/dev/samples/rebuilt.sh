# Continues setup.sh. It uses the features of command version 12, rebuilds the cluster from a backup, and leaves the new
# cluster in the middle of a cluster change.
previous=$(openssl genpkey -algorithm ed25519 | openssl pkey -pubout -outform DER | tail -c 32 | basenc --base64url)
echo "{\"keys\": [{\"kty\": \"OKP\", \"crv\": \"Ed25519\", \"x\": \"${previous%=}\"}]}" > issuer-keys.json
login="issuer: \"$issuer\", audience: keycustodian"
cat > applied.yaml <<END
roles:
  program: {verbs: [encrypt, decrypt, list], prefixes: [transit/Shop]}
clients:
  web_shop.eu: {auth: token, fingerprint: $(token web), role: program, ends: never}
  patterned: {login: {$login, claim-patterns: {sub: ["sh*", worker]}, issuer-keys: jwks.json}, role: program}
  changed: {login: {$login, claims: {sub: shop}, issuer-keys: issuer-keys.json}, role: program}
keys:
  transit/ShopData: {type: aes-256}
version: 1
END
approved apply applied.yaml
cp jwks.json issuer-keys.json
sed -i 's/issuer-keys: issuer-keys.json/&, session-length: 1h/' applied.yaml
approved apply applied.yaml
vault transit/encrypt/ShopData "{\"plaintext\": \"$(echo old plaintext | base64)\"}" \
	--header "X-Vault-Token: $(cat web.token)" | field ciphertext > ciphertext
nodectl cluster backup --out former.backup

stop D/*/pid
rm -r D/node-? D/seal copies ./*.code
for number in 1 2 3; do NODECTL_CLUSTER='' prepare $number --operator alice.person --operator bob.person; done
mkdir rebuild
rebuild=(cluster setup $(cat ./*.code) ./*.person --from former.backup --dir rebuild --yes)
bob "${rebuild[@]}" --escrow setup/bob.escrow &
approver=$!
nodectl --timeout 3m "${rebuild[@]}" --escrow setup/alice.escrow 2>&1 | tee rebuild.log >&2 &
await grep -q 'the nodes .*wait.* files of the DKEK' rebuild.log
enter() { nodectl --addr "unix:$PWD/D/node-$1/socket" dkek enter "setup/$2.escrow" --identity "$2.key" --with alice,bob; }
enter 1 alice &
enter 2 bob
wait $approver
wait
rm rebuild.log approved.plan former.backup
nodectl apply applied.yaml --diff --prune
nodectl export --out export.yaml
vault auth/jwt/login "{\"role\": \"changed\", \"jwt\": \"$(cat jwt)\"}" | field client_token > session.token

# Both operators stop after node-4 has joined, and before node-3 is removed.
prepare 4 --cluster D/cluster.json
change=(cluster change --add "$(cat node-4.code)" --remove node-3)
await nodectl "${change[@]}" --dry-run
nodectl "${change[@]}" --plan-out change.plan --yes &
author=$!
await test -e change.plan
nodectl --cluster bob.json --key bob.pem approve change.plan --yes &
await compgen -G "bob.json.plans/*/$(field id < change.plan)/step-3"
kill $author $!
wait
await settled
nodectl cluster members | grep node-3
finish
