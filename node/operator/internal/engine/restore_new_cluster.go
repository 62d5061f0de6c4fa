package engine

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// pinRestoredCluster writes the first cluster file of the new cluster that the restore in p has started. The file has
// the operators with whom the nodes were set up, and the members of p.
func (e *Engine) pinRestoredCluster(ctx context.Context, p *ReviewedPlan) error {
	id, err := trust.ParseClusterID(p.Doc.Cluster)
	if err != nil {
		return err
	}
	file := *e.Trust.File
	set := trust.NewOperatorSet(id, 1, file.Operators.Approvals, file.Operators.Operators)
	file.Operators = new(trust.OperatorSetToWire(set))
	file.Cluster = api.Cluster{
		ID: p.Doc.Cluster, Name: p.RestoreTerms().NewCluster, Incarnation: p.Doc.Incarnation,
		Members: e.nodesOfRestore(p),
	}
	if !trust.IsDryRun(ctx) {
		if err := e.writeNewClusterFile(e.Trust.Path, &file); err != nil {
			return err
		}
	}
	*e.Trust.File = file
	return nil
}
