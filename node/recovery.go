package node

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// PlanNewIncarnation prepares a plan for resuming after the host's log was rolled back to an earlier state (see
// [HostRestoredError]). It changes nothing. Call it on a member that was active until the rollback. The operators
// sign the plan, which is valid only for the current state, and [Node.BeginIncarnation] executes it.
//
// A cluster with its own Raft group is instead restored with operator.Operator.PlanRestore.
func (n *Node) PlanNewIncarnation(ctx context.Context, reason string) (*RecoveryPlan, error) {
	if n.Sealed() != nil {
		return nil, ErrNoCluster
	}
	plan, err := recovery.PlanNewIncarnation(ctx, n.local, n.pins, n.backups.Dir(), reason)
	return (*RecoveryPlan)(plan), err
}

// BeginIncarnation executes a plan from [Node.PlanNewIncarnation], on the node that prepared it. Enough operators
// must have signed the plan's statement in the domain [fsm.DomainRecover]. Afterwards, all members accept
// changes again.
func (n *Node) BeginIncarnation(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval) error {
	if n.Sealed() != nil {
		return ErrNoCluster
	}
	return recovery.BeginIncarnation(ctx, n.local, n.pins, (*recovery.Plan)(plan), approvals)
}

// RecoveryPlan describes a resume, or the use of a log key, for the operators to approve. They sign only Statement.
type RecoveryPlan struct {
	Format    int      `json:"format"`    // version of the file format, currently 1
	Kind      string   `json:"kind"`      // PlanRecover, PlanRestore or PlanLogKey
	Statement []byte   `json:"statement"` // the encoded fsm.RecoverStatement that operators sign
	Notes     []string `json:"notes"`     // findings for the operators to read; not signed
	// Proof shows the operators in the state that the statement names; see fsm.RecoverStatement.VerifyCluster. It is
	// empty in a plan of kind PlanLogKey, or from release 0.6.0 or older.
	Proof []byte `json:"proof,omitempty"`
	// Commands are the nodectl commands that repeat the changes which the plan undoes, as far as the node knows of
	// them. They are not signed.
	Commands []string `json:"commands,omitempty"`
	// Sharing is the sharing that remains current, if that differs from the backup's. It is encoded by
	// fsm.EncodeSharings, and the statement contains its hash.
	Sharing []byte `json:"sharing,omitempty"`
}

// These are the values of [RecoveryPlan.Kind].
const (
	PlanRecover = recovery.PlanRecover // continue without lost members; only release 0.8.0 and older do that
	PlanRestore = recovery.PlanRestore // see [Node.PlanNewIncarnation]
	PlanLogKey  = recovery.PlanLogKey  // see [Node.PlanLogKey]
)

// ParseRecoveryPlan decodes a plan file and the statement that it contains.
func ParseRecoveryPlan(content []byte) (*RecoveryPlan, *fsm.RecoverStatement, error) {
	plan, statement, err := recovery.ParsePlan(content)
	return (*RecoveryPlan)(plan), statement, err
}

// Encode returns the content of the plan file, which [ParseRecoveryPlan] reads.
func (p *RecoveryPlan) Encode() ([]byte, error) { return (*recovery.Plan)(p).Encode() }
