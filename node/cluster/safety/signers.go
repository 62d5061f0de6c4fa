package safety

import (
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// SpareSigners returns how many operator keys and approver keys the cluster can lose. now is the log time.
func SpareSigners(view *fsm.View, now int64) api.CanLose {
	cluster, _ := view.Cluster()
	set := cluster.Operators
	canLose := api.CanLose{Operators: len(set.Operators) - set.Approvals}
	for rule := range view.NewestRules() {
		if rule.RequiresApproval() {
			limitByRule(&canLose, rule.Rule, view.ApproversAt(rule.Rule, set, now), set)
		}
	}
	return canLose
}

// limitByRule lowers the numbers of operator keys and approver keys in canLose to what an approval rule can spare.
// A rule's approvers are operators, clients with the role approver, or both. active lists those who can still sign.
// canLose.Approvers remains nil until a rule lists such clients.
func limitByRule(canLose *api.CanLose, rule fsm.KeyRule, active []fsm.Operator, set fsm.OperatorSet) {
	spare := max(0, rule.Spare(active, set))
	activeOperators := fsm.KeyRule{Approvers: active}.Among(set) // active without the clients
	// A rule that can spare all of its operators sets no limit on operator keys.
	if spare < len(activeOperators) {
		canLose.Operators = min(canLose.Operators, spare)
	}
	if len(rule.Clients) > 0 && (canLose.Approvers == nil || spare < *canLose.Approvers) {
		canLose.Approvers = &spare
	}
}
