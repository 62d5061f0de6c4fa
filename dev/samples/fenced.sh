# Continues setup.sh. It uses the features of command version 13, and then restores the cluster at node-1 alone. The two
# nodes that the restore declares lost return, and are fenced.
start() {
	for number in "$@"; do
		nodectl run --config "D/node-$number/config.yaml" > "D/node-$number/log" 2>&1 &
	done
	for number in "$@"; do await nodectl --addr "127.0.0.$number:27400" key list; done
}
nodectl dkek check setup/alice.escrow --identity alice.key --paper > alice.txt

stop D/*/pid
for dir in "$PWD"/D/node-?; do echo "audit-required: file:$dir/audit.jsonl" >> "$dir/config.yaml"; done
start 1 2 3
nodectl client new --out offsite.pem
cat > applied.yaml <<END
policy: {require-audit: true}
clients:
  offsite: {public: offsite.pem.pub, role: fetcher}
  removed: {auth: token, fingerprint: $(token removed), verbs: [list], prefixes: [transit/], ends: never}
keys:
  transit/data: {type: aes-256}
version: 1
END
approved apply applied.yaml
rm approved.plan
nodectl client remove removed
cp D/cluster.json offsite.json
mkdir -p offsite/backups
nodectl --cluster offsite.json --key offsite.pem cluster backup fetch --dir offsite/backups --once
nodectl --addr "unix:$PWD/D/node-1/socket" cluster status
await test -e D/node-1/data/backup-offsite

stop D/node-[23]/pid
restore=(cluster restore --lost node-2,node-3 --accept-loss --reason sample --dir restored --yes)
mkdir restored
await nodectl "${restore[@]}" --dry-run
nodectl --timeout 3m "${restore[@]}" 2> restore.log &
await grep -q '1 of 2 approvals' restore.log
bob "${restore[@]}"
wait $!
rm -r restore.log restored D/node-1/data/raft-before-*

# The lost nodes refuse to start while the restored node runs.
stop D/node-1/pid
NODECTL_CLUSTER=offsite.json start 2 3 # the restore has removed them from the other cluster files
start 1
for number in 2 3; do await test -e "D/node-$number/data/fenced"; done
finish
