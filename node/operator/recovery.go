package operator

import (
	"bytes"
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// RecoveryReview is a node's plan to recover, to restore, to go on after its host was restored, or to permit a log
// key. It is read from the exact bytes that would be signed. Changing a field does not change what is signed.
type RecoveryReview struct {
	// Terms are the parsed bytes. Make sure that none of the Lost members ever comes back.
	Terms *fsm.RecoverStatement
	// Summary says what a signature approves. It names members as they are pinned, else by their IDs.
	Summary string

	reviewed []byte
}

// ReviewRecovery explains the Statement of a node.RecoveryPlan. It refuses a plan for another cluster than the pinned
// one, if any is pinned. If backup is not nil, it refuses a plan that does not restore this backup. It sends no
// request, so [Config].Client may be nil.
func (op *Operator) ReviewRecovery(statement []byte, backup *fsm.Backup) (*RecoveryReview, error) {
	terms := new(fsm.RecoverStatement)
	if err := (fsm.Signed{Statement: statement}).DecodeUnverified(terms); err != nil {
		return nil, err
	}
	if file := op.session.Trust.File; file != nil && file.Cluster.ID != terms.Cluster.String() {
		return nil, hints.Wrap("name the cluster file of that cluster",
			fmt.Errorf("the plan is for cluster %s, and the cluster file is of %s", terms.Cluster, file.Cluster.ID))
	}
	if backup != nil && (terms.LogKey != "" || terms.Restore == nil || terms.Restore.Backup != backup.Hash) {
		return nil, fmt.Errorf("the plan does not restore the backup with the hash %s", backup.Hash)
	}
	summary := api.OneLine(review.DescribeRecovery(terms, op.session.NodeName))
	return &RecoveryReview{Terms: terms, Summary: summary, reviewed: bytes.Clone(statement)}, nil
}

// ApproveRecovery signs the bytes that were reviewed, and sends no request. Give the approvals of enough operators to
// the node, as with node.Stopped.Recover, node.Stopped.Restore or node.Node.BeginIncarnation.
func (op *Operator) ApproveRecovery(ctx context.Context, r *RecoveryReview) (fsm.Approval, error) {
	if _, err := op.ReviewRecovery(r.reviewed, nil); err != nil { // r may be another Operator's
		return fsm.Approval{}, err
	}
	return op.session.SignStatement(ctx, fsm.DomainRecover, r.reviewed)
}
