#!/bin/sh
# Makes a cluster of the nodes that are up, and an operator, an escrow and an application for it,
# in /operator. If that has a restore.backup, its cluster is restored. Running it again goes on where it was.
set -eu
umask 077
cd /operator
export NODECTL_KEY=alice.pem NODECTL_CLUSTER=cluster.json

prepare() {
	codes=
	for node in /nodes/*; do
		# The node runs already, and its socket has another path in this container.
		codes="$codes $(KEYCUSTODIAN_SOCKET=$node/socket nodectl node setup --config "$node/config.yaml" --operator alice.person)"
	done
}

# enter PERSON NODE enters an escrow file. The node refuses it until the plan has come that far.
enter() {
	until nodectl --addr "unix:/nodes/$2/socket" dkek enter . --identity "$1.key" --with alice,bob >"$1.log" 2>&1; do
		sleep 1
	done
}

if [ -e restore.backup ]; then
	prepare
	enter alice a &
	enter bob b &
	nodectl --timeout 4m cluster restore $codes --lost "$(ls /nodes | paste -s -d , -)" \
		--from restore.backup --send-share=false --yes --retries 1 || { cat alice.log bob.log && exit 1; }
	rm -r restore.backup alice.log bob.log
elif [ ! -e app.pem ]; then
	for person in alice bob carol; do
		nodectl person new $person --no-passphrase
	done
	prepare
	# Alice is the only operator, so dual control would add nothing.
	nodectl cluster setup $codes alice.person bob.person carol.person --no-dual-control --yes --retries 1
	for person in bob carol; do
		nodectl dkek check . --identity $person.key
	done
	nodectl client new --out app.pem
	nodectl client add --name app --public app.pem.pub --role user --prefix app/ --verbs create,sign,list
fi
nodectl cluster status
