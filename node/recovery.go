package node

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// RecoveryPlan describes the use of a log key for people to approve; see [Node.PlanLogKey]. They sign only Statement.
type RecoveryPlan struct {
	Format    int      `json:"format"`    // version of the file format, currently 1
	Kind      string   `json:"kind"`      // PlanLogKey, unless an older release wrote the file
	Statement []byte   `json:"statement"` // the encoded fsm.RecoverStatement that operators sign
	Notes     []string `json:"notes"`     // findings for the operators to read; not signed
}

// PlanLogKey is the [RecoveryPlan.Kind] of the plan that [Node.PlanLogKey] returns.
const PlanLogKey = recovery.PlanLogKey

// ParseRecoveryPlan decodes a plan file and the statement that it contains.
func ParseRecoveryPlan(content []byte) (*RecoveryPlan, *fsm.RecoverStatement, error) {
	plan, statement, err := recovery.ParsePlan(content)
	return (*RecoveryPlan)(plan), statement, err
}

// Encode returns the content of the plan file, which [ParseRecoveryPlan] reads.
func (p *RecoveryPlan) Encode() ([]byte, error) { return (*recovery.Plan)(p).Encode() }
