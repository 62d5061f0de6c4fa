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

// RecoveryReview describes a node's recovery plan, which authorises the node to do one of the following:
//
//   - resume after its host program was restored
//   - use a log key, the key of the cluster with which a host program protects its Raft log
//
// The fields are derived from the statement, that is, the exact bytes that would be signed. Changing a field does not
// change what is signed.
type RecoveryReview struct {
	// Terms is the parsed statement. Make sure that none of the members in Terms.Lost ever comes back.
	Terms *fsm.RecoverStatement
	// Summary describes what a signature approves. It shows pinned members by name, and others by ID.
	Summary string

	reviewed []byte // a private copy of the statement
}

// ReviewRecovery explains the Statement of a node.RecoveryPlan. If [Config].Cluster is set, it rejects a plan for a
// different cluster. If backup is not nil, it rejects a plan that does not restore that backup. It sends no request,
// so [Config].Client may be nil.
func (op *Operator) ReviewRecovery(statement []byte, backup *fsm.Backup) (*RecoveryReview, error) {
	terms := new(fsm.RecoverStatement)
	if err := (fsm.Signed{Statement: statement}).DecodeUnverified(terms); err != nil {
		return nil, err
	}
	if file := op.session.Trust.File; file != nil && file.Cluster.ID != terms.Cluster.String() {
		return nil, hints.Wrap("specify the cluster file of the plan's cluster",
			fmt.Errorf("the plan is for cluster %s, but the cluster file is for %s", terms.Cluster, file.Cluster.ID))
	}
	isRestore := terms.Restore != nil && terms.LogKey == "" // a plan with a LogKey only permits the use of that key
	if backup != nil && (!isRestore || terms.Restore.Backup != backup.Hash) {
		return nil, fmt.Errorf("the plan does not restore the backup with the hash %s: "+
			"ask the plan's author which backup it restores, if any", backup.Hash)
	}
	summary := api.OneLine(review.DescribeRecovery(terms, op.session.NodeName))
	return &RecoveryReview{Terms: terms, Summary: summary, reviewed: bytes.Clone(statement)}, nil
}

// ApproveRecovery signs the bytes that were reviewed, and sends no request. Once enough operators have approved, pass
// their approvals to node.Node.BeginIncarnation or node.Node.PermitLogKey.
func (op *Operator) ApproveRecovery(ctx context.Context, r *RecoveryReview) (fsm.Approval, error) {
	// Check the cluster ID again, because r may come from an Operator of another cluster.
	if _, err := op.ReviewRecovery(r.reviewed, nil /* backup */); err != nil {
		return fsm.Approval{}, err
	}
	return op.session.SignStatement(ctx, fsm.DomainRecover, r.reviewed)
}
