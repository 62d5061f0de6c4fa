package recovery

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
)

// Embedded nodes may send their commands through the Raft log of their host program. The host program may
// in turn protect that log with one of the cluster's keys, the log key. If that key is disabled or gets an
// approval rule, the host program can no longer read or write its log. The change cannot be undone in the
// usual way, because that would need a new entry in the same log.
//
// The way out is a plan of kind [PlanLogKey]. It is signed offline, and
// temporarily lets the host program use the key without approvals, and even if it is disabled.
// The signatures cover the plan's statement, which names the key. Its type is [fsm.RecoverStatement].

// PlanLogKeyUse returns an unsigned plan that lets the host program use the named key for its log. If
// the key's rule requires approvals, its approvers must sign the plan. Otherwise the operators must.
func PlanLogKeyUse(view *fsm.View, rules *approval.PinnedRules, keyName, reason string) (*Plan, error) {
	statement, signers, err := rules.NewLogKeyStatement(view, keyName, reason)
	if err != nil {
		return nil, err
	}
	expiry := formatUnixMilli(statement.Time + fsm.MaxCeremonyTTL.Milliseconds())
	return newPlan(statement, []string{
		fmt.Sprintf("%s must sign; every member can use this plan until %s", signers, expiry),
		fmt.Sprintf("once the host program's log is working again, remove the approval rule of key %s, "+
			"if it has one. If the key is disabled, enable it", keyName),
	})
}

// VerifyLogKeyPlan verifies a plan from [PlanLogKeyUse] and returns its statement. It fails if the plan
// has expired, or if approvals does not contain the required signatures. It also fails if any of these has
// happened since the plan was made:
//
//   - The key's name has passed to another key.
//   - The operators have changed.
//   - A rule that requires approvals for the key was added, changed or removed.
func VerifyLogKeyPlan(
	view *fsm.View, rules *approval.PinnedRules, plan *Plan, approvals []fsm.Approval,
) (*fsm.RecoverStatement, error) {
	// The required signers depend on the key that the statement names, so the statement has to be
	// decoded before its signatures can be verified.
	var unverified fsm.RecoverStatement
	if err := (fsm.Signed{Statement: plan.Statement}).DecodeUnverified(&unverified); err != nil {
		return nil, err
	}
	signers, err := rules.CheckLogKeyStatement(view, &unverified)
	if err != nil {
		return nil, err
	}

	statement, err := fsm.VerifyRecoverStatement(signers, plan.Statement, approvals)
	if err != nil {
		// A KeyRule is constructed only because it prints as a description of the signers.
		return nil, fmt.Errorf("the plan must be signed by %s, and by nobody else: %w",
			fsm.KeyRule{Approvals: signers.Approvals, Approvers: signers.Operators}, err)
	}
	return statement, nil
}
