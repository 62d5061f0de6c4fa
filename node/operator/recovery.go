package operator

import (
	"bytes"
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// RecoveryReview describes a node's recovery plan, which authorises the use of a log key: the key of the cluster with
// which a host program protects its Raft log.
//
// The fields are derived from the statement, that is, the exact bytes that would be signed. Changing a field does not
// change what is signed.
type RecoveryReview struct {
	// Terms is the parsed statement.
	Terms *fsm.RecoverStatement
	// Summary describes what a signature approves.
	Summary string

	reviewed []byte // a private copy of the statement
}

// ReviewRecovery explains the Statement of a node.RecoveryPlan. If [Config].Cluster is set, it rejects a plan for a
// different cluster. It sends no request, so [Config].Client may be nil.
func (op *Operator) ReviewRecovery(statement []byte) (*RecoveryReview, error) {
	terms := new(fsm.RecoverStatement)
	if err := (fsm.Signed{Statement: statement}).DecodeUnverified(terms); err != nil {
		return nil, err
	}
	if file := op.session.Trust.File; file != nil && file.Cluster.ID != terms.Cluster.String() {
		return nil, hints.Wrap("specify the cluster file of the plan's cluster",
			fmt.Errorf("the plan is for cluster %s, but the cluster file is for %s", terms.Cluster, file.Cluster.ID))
	}
	// Nodes still apply such a statement from their logs, so a malicious member could use its signatures.
	if terms.LogKey == "" {
		return nil, cause.OldRecoveryPlan.New(
			"the plan is for a recovery, restore or resume of an older release, and cannot be signed")
	}
	summary := api.OneLine(review.DescribeLogKeyUse(terms))
	return &RecoveryReview{Terms: terms, Summary: summary, reviewed: bytes.Clone(statement)}, nil
}

// ApproveRecovery signs the bytes that were reviewed, and sends no request. Once enough operators have approved, pass
// their approvals to node.Node.PermitLogKey.
func (op *Operator) ApproveRecovery(ctx context.Context, r *RecoveryReview) (fsm.Approval, error) {
	// Check the cluster ID again, because r may come from an Operator of another cluster.
	if _, err := op.ReviewRecovery(r.reviewed); err != nil {
		return fsm.Approval{}, err
	}
	return op.session.SignStatement(ctx, fsm.DomainRecover, r.reviewed)
}
