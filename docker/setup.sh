#!/bin/sh
# Makes a cluster of the nodes that are up, and an operator, an escrow and an application for it,
# in /operator. Running it again goes on where it was.
set -eu
umask 077
cd /operator
export NODECTL_KEY=alice.pem NODECTL_CLUSTER=cluster.json

if [ ! -e app.pem ]; then
	for person in alice bob carol; do
		nodectl person new $person --no-passphrase
	done
	codes=
	for node in /nodes/*; do
		# The node runs already, and its socket has another path in this container.
		codes="$codes $(KEYCUSTODIAN_SOCKET=$node/socket nodectl node setup --config "$node/config.yaml" --operator alice.person)"
	done
	# Alice is the only operator, so dual control would add nothing.
	nodectl cluster setup $codes alice.person bob.person carol.person --no-dual-control --yes --retries 1
	for person in bob carol; do
		nodectl dkek check "$(ls -t $person*.escrow | head -n 1)" --identity $person.key
	done
	nodectl client new --out app.pem
	nodectl client add --name app --public app.pem.pub --role user --prefix app/ --verbs create,sign,list
fi
nodectl cluster status
