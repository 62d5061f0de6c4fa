package operator_test

import (
	"context"
	"crypto"
	"log"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A program that embeds a node sets up its cluster without nodectl.
func Example_embeddedNode() {
	var first *node.Node  // after Init
	var key crypto.Signer // of an operator that Init has named
	op, err := dialOwnNode(first, "cluster.json", key)
	if err != nil {
		log.Fatal(err)
	}
	defer op.Close()
	// For each further node: op.CreateJoinToken, Node.Join, op.AcceptMembers. When all of them vote:
	ctx := context.Background()
	ceremony, err := op.CreateDKEK(ctx, api.CreateDKEKRequest{})
	if err != nil {
		log.Fatal(err)
	}
	if _, err := op.Wait(ctx, ceremony); err != nil {
		log.Fatal(err)
	}
}

func dialOwnNode(n *node.Node, path string, key crypto.Signer) (*operator.Operator, error) {
	members, operators := n.Pins()
	file := client.ClusterFile{Format: client.ClusterFormat, Cluster: members, Operators: &operators}
	if err := file.Write(path); err != nil {
		return nil, err
	}
	return operator.Dial(operator.Config{Path: path, Signer: key})
}
