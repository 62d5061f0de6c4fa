package operator_test

import (
	"context"
	"fmt"
	"log"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Two operators create the DKEK of a new cluster. Alice opens the ceremony, and Bob reviews and approves it.
func Example() {
	ctx := context.Background()
	cluster := nodetest.StartWith(nodetest.Outside(), 1, nodetest.Options{Operators: 3, Approvals: 2, Blank: true})
	defer cluster.CrashAll()
	// In production, each operator calls Dial with their own key and cluster file.
	alice, bob := operator.New(cluster.OperatorConfig(0)), operator.New(cluster.OperatorConfig(1))
	defer alice.Client().Close()
	defer bob.Client().Close()

	ceremony, err := alice.CreateDKEK(ctx, api.CreateDKEKRequest{})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("after one approval:", ceremony.State)

	review, err := bob.Review(ctx, ceremony.ID)
	if err != nil {
		log.Fatal(err)
	}
	// Show review.Lines and review.WarningLines to Bob, and continue only if he agrees.
	ceremony, err = bob.Approve(ctx, review)
	if err != nil {
		log.Fatal(err)
	}
	ceremony, err = alice.Wait(ctx, ceremony)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("after two approvals:", ceremony.State)
	// Output:
	// after one approval: open
	// after two approvals: done
}
