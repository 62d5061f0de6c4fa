# Sets up one node for one person, who holds the whole escrow in one file. A restore then loses two key versions that a
# fetcher still stores. One of them is imported again, with the approval that the key's rule requires.
# A KMS plugin records its key's version.
mkdir offsite
fetch() { nodectl --cluster offsite.json --key offsite.pem cluster backup fetch --dir offsite --once; }
nodectl person new alice --no-passphrase
NODECTL_CLUSTER='' prepare 1 --operator alice.person --scratch memory
mkdir setup
nodectl --timeout 3m cluster setup "$(cat node-1.code)" alice.person --dir setup --yes
shorten setup

for version in 1 2; do openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "imported.$version.pem"; done
nodectl key import imported imported.1.pem --yes --wait
nodectl key create etcd --type aes-256
nodectl key rotate etcd
printf '\0\0\0\0\0' > status.request
nodectl agent --dir sockets --state agent --kms-key etcd --listen 127.0.0.1:0 -- \
	curl --silent --show-error --fail --http2-prior-knowledge --unix-socket sockets/kms --output /dev/null \
	--header 'Content-Type: application/grpc' --data-binary @status.request \
	http://localhost/v2.KeyManagementService/Status
rm -rf status.request sockets
nodectl client new --out offsite.pem
nodectl client add --name offsite --public offsite.pem.pub --role fetcher --wait
cp D/cluster.json offsite.json
nodectl cluster backup --out early.backup

nodectl key import imported imported.2.pem --version 2 --yes --wait
nodectl key export imported@2 --out imported.2.key --reason sample --wait
nodectl key create lost --type ecdsa-p256
fetch

stop D/node-1/pid
rm -r D/node-1/data/raft D/node-1/data-backups/*
nodectl run --config D/node-1/config.yaml > D/node-1/log 2>&1 &
restore=(cluster restore --from early.backup --accept-loss --reason sample --dir setup --yes)
await nodectl "${restore[@]}" --dry-run
nodectl --timeout 3m "${restore[@]}"
rm early.backup

nodectl key rule set imported --approvals 1 --wait
nodectl --timeout 1m key import imported imported.2.key --version 2 --yes --wait &
waiting() { nodectl ceremony list --mine -o json | field id | head -1 | grep .; }
await waiting
nodectl approve "$(waiting)" --yes
wait $!
nodectl key create deleted --type ecdsa-p256
nodectl key delete deleted --yes
nodectl cluster backup --out solo.backup
cp D/cluster.json offsite.json
fetch
finish
