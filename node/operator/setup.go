package operator

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
)

// Setup describes a new cluster, for [Operator.PlanSetup].
type Setup struct {
	// Name is that of the cluster; "" is "keycustodian".
	Name string
	// Nodes are the codes that nodectl node setup has printed.
	Nodes []string
	// People must include all operators that the nodes were given. The first operator among them makes the plan.
	People []api.OperatorKey
	// Escrow names who gets a share of the escrow. It must be empty exactly if NoEscrow is set.
	Escrow []api.EscrowPerson
	// Threshold and EscrowThreshold are how many nodes, and how many people, can rebuild the DKEK; 0 is a majority.
	Threshold, EscrowThreshold int
	NoEscrow, NoDualControl    bool
	Reason                     string
	// Lifetime is that of the plan; 0 is a day.
	Lifetime time.Duration
	// NoWait makes a plan instead of waiting for that of the first operator.
	NoWait bool
}

// PlanSetup checks prepared nodes, and returns the plan that makes them a cluster with a DKEK, an escrow and a backup.
// Every operator calls it with the same Setup, and all get the same plan. It changes nothing at the nodes.
//
// [Config].Cluster is nil until following the plan has written it to [Config].Path. Until then [Config].Client only
// supplies the key and the way to connect: the Operator replaces it, so call [Operator.Close].
func (op *Operator) PlanSetup(ctx context.Context, s Setup) (*Plan, error) {
	return publish(op.drafter.PlanSetup(ctx, draft.Setup(s)))
}
