package operator_test

import (
	"context"
	"log"
	"os"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Node c and its device are dead. A machine on which nodectl node setup has run takes its place.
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
	if err := replaceByPlan(context.Background(), op, "c", "the code that nodectl node setup printed"); err != nil {
		log.Fatalf("%v\n%s", err, operator.Hint(err))
	}
}

func replaceByPlan(ctx context.Context, op *operator.Operator, dead, code string) error {
	plan, err := op.PlanReplacement(ctx, operator.Replacement{Node: dead, With: code, Reason: dead + " is dead"})
	if err != nil {
		return err
	}
	for _, step := range plan.Steps {
		log.Print(step.Text)
	}
	if err := op.ApprovePlan(ctx, plan); err != nil {
		return err
	}
	log.Print("the other operators run: nodectl approve ", plan.ID)
	return op.FollowPlan(ctx, plan, operator.PlanOptions{})
}
