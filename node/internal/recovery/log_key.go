package recovery

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
)

// PlanLogKeyUse makes a plan, to be signed, that lets the program around a node use a key for its log.
func PlanLogKeyUse(view *fsm.View, rules *approval.PinnedRules, name, reason string) (*Plan, error) {
	statement, signers, err := rules.NewLogKeyStatement(view, name, reason)
	if err != nil {
		return nil, err
	}
	return newPlan(statement, []string{
		fmt.Sprintf("%s must sign; every member can use this plan until %s", signers, formatUnixMilli(statement.Time+fsm.MaxCeremonyTTL.Milliseconds())),
		fmt.Sprintf("when the log runs again, remove the rule of key %s, or enable the key", name),
	})
}

// VerifyLogKeyPlan returns the statement of such a plan, if it counts now and the right people have signed it.
func VerifyLogKeyPlan(view *fsm.View, rules *approval.PinnedRules, plan *Plan, approvals []fsm.Approval) (*fsm.RecoverStatement, error) {
	var unchecked fsm.RecoverStatement
	if err := (fsm.Signed{Statement: plan.Statement}).DecodeUnverified(&unchecked); err != nil {
		return nil, err
	}
	signers, err := rules.CheckLogKeyStatement(view, &unchecked)
	if err != nil {
		return nil, err
	}
	statement, err := fsm.VerifyRecoverStatement(signers, plan.Statement, approvals)
	if err != nil {
		return nil, fmt.Errorf("the plan must be signed by %s, and by nobody else: %w",
			fsm.KeyRule{Approvals: signers.Approvals, Approvers: signers.Operators}, err)
	}
	return statement, nil
}
