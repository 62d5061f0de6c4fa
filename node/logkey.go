package node

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// PlanLogKey is for a program that cannot read or write its log, because the key of that log has a
// rule, is disabled, or is pending deletion. It needs no log, and changes nothing. The approvers of the
// key's rule sign the plan, or the operators if it has none (domain fsm.DomainRecover, as by nodectl
// operator sign). Then call [Node.PermitLogKey].
func (n *Node) PlanLogKey(name, reason string) (*RecoveryPlan, error) {
	if err := n.keys.CheckReady(); err != nil {
		return nil, err
	}
	plan, err := recovery.PlanLogKeyUse(n.local.View(), n.keys.Rules(), name, reason)
	if err != nil {
		return nil, operr.Wrap(err, "plan for the key of the log")
	}
	return (*RecoveryPlan)(plan), nil
}

// PermitLogKey lets this program encrypt, decrypt, derive and take MACs with the key of a signed plan of
// [Node.PlanLogKey], without approvals and even if the key is not enabled. Call it at every member with
// the same plan, before the log starts. Then remove the rule, or enable the key.
//
// The permission ends when the node closes, when the rule or the operators change, and 24 hours after
// the plan was made. It gives nothing to clients, operators or other nodes.
func (n *Node) PermitLogKey(plan *RecoveryPlan, approvals []fsm.Approval) error {
	if err := n.keys.CheckReady(); err != nil {
		return err
	}
	statement, err := recovery.VerifyLogKeyPlan(n.local.View(), n.keys.Rules(), (*recovery.Plan)(plan), approvals)
	if err != nil {
		return operr.Wrap(err, "permit the key of the log")
	}
	n.keys.HostLogKeys.AddExemption(statement)
	n.local.Logger().Warn("the program may use a key for its log without approvals, even if it is not enabled",
		"key", statement.LogKey, "reason", statement.Reason)
	return nil
}
