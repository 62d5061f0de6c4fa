package node

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// PlanLogKey creates a recovery plan for a program that is locked out of its own log, because the key that encrypts
// the log has an approval rule, is disabled, or is pending deletion. It works without the log and changes nothing.
//
// The plan must be signed by the approvers of the key's rule, or by the operators if there is no rule. They sign in
// the domain fsm.DomainRecover, as nodectl approve does. Then pass the plan to [Node.PermitLogKey].
func (n *Node) PlanLogKey(name, reason string) (*RecoveryPlan, error) {
	if err := n.keys.Load().CheckReady(); err != nil {
		return nil, err
	}
	plan, err := recovery.PlanLogKeyUse(n.local.View(), n.keys.Load().Rules(), name, reason)
	if err != nil {
		return nil, operr.Wrap(err, "create a recovery plan for the log key")
	}
	return (*RecoveryPlan)(plan), nil
}

// PermitLogKey verifies a signed plan from [Node.PlanLogKey]. It then lets this program encrypt, decrypt, derive and
// compute MACs with the plan's key, without further approvals and even if the key is not enabled. Call it on every
// member with the same plan before starting the log. Afterwards, remove the rule or enable the key.
//
// The permission expires when the node closes, when the rule or the operators change, or 24 hours after the plan was
// created. It does not extend to clients, operators or other nodes.
func (n *Node) PermitLogKey(plan *RecoveryPlan, approvals []fsm.Approval) error {
	if err := n.keys.Load().CheckReady(); err != nil {
		return err
	}
	rules := n.keys.Load().Rules()
	statement, err := recovery.VerifyLogKeyPlan(n.local.View(), rules, (*recovery.Plan)(plan), approvals)
	if err != nil {
		return operr.Wrap(err, "permit use of the log key")
	}
	n.keys.Load().HostLogKeys.AddExemption(statement)
	n.local.Logger().Warn("recovery plan accepted: the host program may temporarily use its log key without "+
		"approvals, even if the key is not enabled; "+
		"remove the key's approval rule or enable the key within 24 hours of the plan's creation",
		"key", statement.LogKey, "reason", statement.Reason)
	return nil
}
