#!/bin/sh
# Makes a cluster of the nodes that are up, and an operator and an application for it, in
# /operator. Running it again goes on where it was.
set -eu
umask 077
cd /operator
nodes=$(ls /nodes)
first=$(echo "$nodes" | head -n 1)
export NODECTL_KEY=alice.pem NODECTL_CLUSTER=cluster.json
at() { node=$1 && shift && nodectl --addr "unix:/nodes/$node/socket" "$@"; }

[ -e alice.pem ] || nodectl operator new --out alice.pem
[ -e cluster.json ] || at "$first" cluster init --operator alice.pem.pub --out cluster.json
for node in $nodes; do
	[ "$node" = "$first" ] || [ -e "joined-$node" ] && continue
	nodectl cluster token >token
	at "$node" cluster join --token-file token
	touch "joined-$node"
done
nodectl dkek status | grep -q proven || nodectl dkek create --reason "first deal"
if [ ! -e app.pem ]; then
	nodectl client new --out app.pem
	nodectl client add --name app --public app.pem.pub --role user --prefix app/ --verbs create,sign,list
fi
nodectl cluster status
