package httpapi

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxListedRules is the maximum number of keys named in the warning about rules without a spare approver.
const maxListedRules = 5

// ruleWarnings warns about approval rules that cannot be satisfied or that need every remaining approver. It also
// warns if the strictest rule requires more approvals than the operators need to obtain the DKEK, which would
// bypass the rule. now is the log time in Unix milliseconds.
func ruleWarnings(w *warnings, view *fsm.View, operators fsm.OperatorSet, now int64) {
	var strictest *fsm.RuleRecord
	var noSpareApprover []string
	for rule := range view.NewestRules() {
		active := view.ApproversAt(rule.Rule, operators, now) // the approvers who are neither removed nor expired
		switch left := len(active); {
		case left < rule.Rule.Approvals && left < len(view.ApproversAt(rule.Rule, operators, 0)):
			// No approver has expired at time 0, so expiry explains at least part of the shortage.
			w.addf(api.TopicRule,
				"key %s cannot be used: it needs the approval of %s, but too many approvers have expired. %s",
				rule.Name, rule.Rule, hints.For(cause.ApproverLapsed))
		case left < rule.Rule.Approvals && len(rule.Rule.Clients) > 0:
			// The rule's approvers include clients as well as operators, so the advice covers both.
			w.addf(api.TopicRule,
				"key %s cannot be used: it needs the approval of %s, but the cluster has only %d of them. %s",
				rule.Name, rule.Rule, left, hints.For(cause.ClientApproverGone))
		case left < rule.Rule.Approvals:
			w.addf(api.TopicRule,
				"key %s cannot be used: it needs the approval of %s, but the operators include only %d of them. %s",
				rule.Name, rule.Rule, left, hints.For(cause.OperatorApproverGone))
		case rule.Rule.Spare(active, operators) < 0:
			// The rule excludes the requester from approving, and too few approvers remain without the requester.
			w.addf(api.TopicRule, "no operator can use key %s or change its rule: it needs the approval of %s, "+
				"but every operator is among the %d remaining approvers and cannot approve their own request. %s",
				rule.Name, rule.Rule, left, hints.For(cause.NoRequester))
		case rule.RequiresApproval() && left == rule.Rule.Approvals:
			noSpareApprover = append(noSpareApprover, rule.Name)
		}
		if strictest == nil || rule.Rule.Approvals > strictest.Rule.Approvals {
			strictest = rule
		}
	}
	if len(noSpareApprover) > 0 {
		names := strings.Join(noSpareApprover[:min(len(noSpareApprover), maxListedRules)], ", ")
		if len(noSpareApprover) > maxListedRules {
			names += fmt.Sprintf(" and %d more (%s)", len(noSpareApprover)-maxListedRules, hints.For(cause.MoreRules))
		}
		w.addf(api.TopicWeakness, "losing one approver's key would lock key %s permanently: "+
			"all remaining approvers must sign, even to change the rule. %s", names, hints.For(cause.NoSpareApprover))
	}
	if strictest != nil && strictest.Rule.Approvals > operators.Approvals {
		w.addf(api.TopicWeakness, "key %s needs %d approvals, but any %d of the operators together can bypass that "+
			"by obtaining the DKEK, which decrypts every key. %s", strictest.Name, strictest.Rule.Approvals,
			operators.Approvals, hints.For(cause.RuleAbovePolicy, strictest.Rule.Approvals))
	}
}
