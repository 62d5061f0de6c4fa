# Defines the functions of the scripts that recordCluster runs. $1 is the URL of an issuer that has the certificate
# api.crt and signed the file jwt.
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
# The tests find the escrow files of every release as NAME.escrow.
shorten() { for file in "$1"/*-*.escrow; do mv "$file" "${file%%-*}.escrow"; done; }
approved() {
	rm -f approved.plan
	nodectl --timeout 3m "$@" --plan-out approved.plan --yes &
	await test -e approved.plan
	bob approve approved.plan --yes
	wait $!
}
token() { nodectl client new --token --out "$1.token" | grep -oE '[0-9a-f]{64}'; }
vault() { curl --silent --show-error --fail-with-body --cacert D/api.crt "https://127.0.0.1:28200/v1/$1" --data "${@:2}"; }
field() { grep -o "\"$1\": *\"[^\"]*" | sed 's/.*"//'; }
settled() { [ -z "$(nodectl ceremony list -o json | field state | grep approved)" ]; }
finish() {
	cp alice.pem D/operator.pem
	cp alice.person D/operator.pem.pub
	date --utc +%FT%TZ > time
	stop D/*/pid
	rm -f D/*/data/node.log D/*/data-backups/* ./*/*.backup # other samples have backups, which are large
}
