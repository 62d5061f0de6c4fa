package operator_test

import (
	"context"
	"log"
	"os"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Node c and its device are dead. Node d has joined with a blank device, and takes its place.
func Example_replaceADeadNode() {
	content, err := os.ReadFile("alice.pem")
	if err != nil {
		log.Fatal(err)
	}
	key, err := client.ParseKey(content)
	if err != nil {
		log.Fatal(err)
	}
	op, err := operator.Dial(operator.Config{Path: "cluster.json", Signer: key})
	if err != nil {
		log.Fatal(err)
	}
	defer op.Close()
	if err := replaceNode(context.Background(), op, "c", "d", "the key that cluster join printed at d"); err != nil {
		log.Fatalf("%v\n%s", err, operator.Hint(err))
	}
}

func replaceNode(ctx context.Context, op *operator.Operator, dead, spare, spareKey string) error {
	if err := op.AcceptMembers(ctx, spareKey); err != nil {
		return err
	}
	terms := api.CeremonyTerms{Reason: dead + " is dead"}
	ceremony, err := op.ReplaceDevice(ctx, api.ReplaceRequest{Node: spare, Replaces: dead, CeremonyTerms: terms})
	if err != nil {
		return err
	}
	// The others approve, the device gets the DKEK, and a reshare drops the dead node's share.
	if _, err := op.Wait(ctx, ceremony); err != nil {
		return err
	}
	_, err = op.RemoveMember(ctx, api.MemberRemoveRequest{Node: dead})
	return err
}
