package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var operatorAdvice = table{
	cause.ActivityUnknown: "check clients, join tokens and pending deletions with nodectl client list, " +
		"nodectl cluster token list and nodectl key list",
	cause.ApproverKeyDiffers: "no ceremony was opened; confirm the fingerprint with the approver, " +
		"and compare it with nodectl client list",
	cause.ApproverNotFound: "check the name with nodectl operator list and nodectl client list, " +
		"or add the approver with nodectl client add --role approver",
	cause.ApproverStillListed: "remove that approver (nodectl key rule set)",
	cause.ApproversAllNeeded:  "replace %s in its rule (nodectl key rule set)",
	cause.ApproversLost: "add the removed approvers again with the same keys, " +
		"using nodectl client add --role approver",
	cause.AuthKeyUnsupported:   "generate one with nodectl client new",
	cause.ChangeLocksKey:       "change its rule first (nodectl key rule set)",
	cause.ChangesOmitted:       "see nodectl audit",
	cause.ChangesUnrecorded:    "look for other changes with nodectl audit --actor NAME",
	cause.ClientKeysOmitted:    "run nodectl key list --client %s",
	cause.ClientStillListed:    "run nodectl key set NAME --remove-client %s",
	cause.ClientToRemoveAbsent: "see nodectl client list, and omit a client that is already removed",
	cause.ClusterFileCopied:    "update it with nodectl cluster refresh",
	cause.ClusterFileOutdated:  "run nodectl cluster refresh",
	cause.KeyWithoutClient:     "run nodectl key set NAME --client CLIENT",
	cause.MemberListOlder:      "if this persists, check the nodes with nodectl cluster status",
	cause.MemberNotListed:      "if it was removed, run nodectl cluster refresh",
	cause.MembersUnaccepted: "compare each key with the fingerprint that nodectl node setup printed on that machine, " +
		"then run nodectl cluster accept",
	cause.PinnedMemberGone:   "if you expected this change, run nodectl cluster refresh and repeat the command",
	cause.RuleBypassable:     "to prevent that, run nodectl operator policy --approvals %d",
	cause.RuleUnsatisfiable:  "specify more approvers; to add one, run nodectl client add --role approver",
	cause.SingleApproval:     "once there are several operators, run nodectl operator policy --approvals 2",
	cause.SuccessorKeyReused: "have the new operator generate their own keys with nodectl person new",
}
