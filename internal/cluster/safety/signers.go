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
			LimitByRule(&canLose, rule.Rule, view.ApproversAt(rule.Rule, set, now), set)
		}
	}
	return canLose
}

// LimitByRule lowers the numbers of operator keys and approver keys in canLose to what an approval rule can spare.
// active lists the rule's approvers who can still sign.
func LimitByRule(canLose *api.CanLose, rule fsm.KeyRule, active []fsm.Operator, set fsm.OperatorSet) {
	spare := max(0, rule.Spare(active, set))
	operators := fsm.KeyRule{Approvers: active}.Among(set)
	if spare < len(operators) { // otherwise the approver clients are enough
		canLose.Operators = min(canLose.Operators, spare)
	}
	if len(rule.Clients) > 0 && (canLose.Approvers == nil || spare < *canLose.Approvers) {
		canLose.Approvers = &spare
	}
}
