# Continues setup.sh. Two fetchers store a backup each, and a KMS plugin records its key's version. Then node-1 misses
# the addition of an operator, and a recovery at node-1 undoes that change. Only alice's cluster file follows it.
start() {
	nodectl run --config D/node-1/config.yaml > D/node-1/log 2>&1 &
	await nodectl --addr 127.0.0.1:27400 key list
}
nodectl client new --out first.pem
nodectl client new --out second.pem
cat > applied.yaml <<END
clients:
  first: {public: first.pem.pub, role: fetcher}
  second: {public: second.pem.pub, role: fetcher}
keys:
  etcd: {type: aes-256}
version: 1
END
approved apply applied.yaml
rm approved.plan
nodectl key rotate etcd
printf '\0\0\0\0\0' > status.request
nodectl agent --dir sockets --state agent --kms-key etcd --listen 127.0.0.1:0 -- \
	curl --silent --show-error --fail --http2-prior-knowledge --unix-socket sockets/kms --output /dev/null \
	--header 'Content-Type: application/grpc' --data-binary @status.request \
	http://localhost/v2.KeyManagementService/Status
rm -rf status.request sockets
for name in first second; do
	cp D/cluster.json "$name.json"
	nodectl --cluster "$name.json" --key "$name.pem" cluster backup fetch --dir "$name" --once
	nodectl key create "after/$name" --type ecdsa-p256
done
nodectl --addr "unix:$PWD/D/node-1/socket" cluster status
await grep -q first D/node-1/data/backup-offsite

stop D/node-1/pid
await nodectl key create missed --type ecdsa-p256
nodectl operator add carol.person --no-wait -o json > ceremony.json
bob approve "$(field id < ceremony.json)" --yes
rm ceremony.json
await settled
nodectl cluster refresh
bob cluster refresh
nodectl cluster backup --out later.backup
stop D/*/pid

# With a later backup, the plan retains the new operator and lists commands. This plan is not carried out.
recover=(cluster recover --config D/node-1/config.yaml)
lost=(--lost node-2,node-3 --accept-loss --reason sample)
mv later.backup D/node-1/data-backups/
nodectl "${recover[@]}" "${lost[@]}" --plan later.json
rm D/node-1/data-backups/later.backup

nodectl "${recover[@]}" "${lost[@]}" --plan recover.json
nodectl approve recover.json --out alice.sig --yes
bob approve recover.json --out bob.sig --yes
nodectl "${recover[@]}" --plan recover.json --signature alice.sig --signature bob.sig --yes
rm -r D/node-1/data/raft-before-* D/node-[23]
start
nodectl cluster refresh
finish
