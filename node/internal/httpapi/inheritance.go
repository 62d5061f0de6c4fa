package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// inheritRecords adds a batch of records from the previous cluster's backup to a cluster that is being rebuilt.
func inheritRecords(ctx context.Context, r *request, q *api.InheritRequest) (api.Ack, error) {
	err := r.propose(ctx, &fsm.Inherit{Batch: q.Batch})
	return api.Ack{Index: r.view.Index()}, err
}

// showInheritance returns the digest of the inherited records, which is empty if there are none.
// It requires a quorum, because approvers rely on the digest being current.
func showInheritance(ctx context.Context, r *request) (api.Inheritance, error) {
	view, err := r.node.BatchedLatestView(ctx)
	if err != nil || view.Count(fsm.TableInherited) == 0 {
		return api.Inheritance{}, err
	}
	return api.Inheritance{Digest: view.InheritanceDigest().String()}, nil
}
