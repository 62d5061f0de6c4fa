package api

import "time"

// Headers of a request that the rule of its key may demand approvals for: a signature, decryption,
// key agreement or MAC, and to enable or delete the key. Other requests ignore them.
const (
	// HeaderReason is the reason that approvers are shown, percent-encoded as in a URL's path.
	HeaderReason = "X-Custodian-Reason"
	// HeaderExpires is for how many seconds the approvals can be given and used, 60 to 86400. Without
	// it, that is an hour.
	HeaderExpires = "X-Custodian-Expires"
	// HeaderWait is how many seconds the node waits for the approvals before it answers with
	// [CodeUnapproved], up to [MaxApprovalWait]. Without it, the node does not wait.
	HeaderWait = "X-Custodian-Wait"
)

// MaxApprovalWait is how long one request may wait for approvals.
const MaxApprovalWait = 90 * time.Second

// Pending is a ceremony that waits for approvals of a request. The same request succeeds once it has them.
type Pending struct {
	// Ceremony is its ID.
	Ceremony string `json:"ceremony"`
	// Approvals that it has so far.
	Approvals int `json:"approvals"`
	// Needed is how many it needs.
	Needed int `json:"needed"`
	// SecondsLeft until it expires.
	SecondsLeft int64 `json:"seconds_left"`
	// WantsMessage says that the node lacks the bytes to be signed. The approvers see them if the request
	// is sent again with "message".
	WantsMessage bool `json:"wants_message,omitempty"`
}

// KeyRule says who must approve what is done with a key.
type KeyRule struct {
	// Key is its name. It need not exist yet.
	Key string `json:"key"`
	// Number counts the key's rules, from 1.
	Number uint64 `json:"number"`
	// Approvals is how many approvers must sign.
	Approvals int `json:"approvals"`
	// Approvers are those who may.
	Approvers []OperatorKey `json:"approvers"`
	// Clients are the names of those approvers who are clients with the role "approver". If there are any,
	// the operators too must approve to enable, delete or export the key, and to change the rule.
	Clients []string `json:"clients,omitempty"`
	// ExcludesAsker is set if an approver's approval of their own request does not count.
	ExcludesAsker bool `json:"excludes_asker,omitempty"`
	// Former are the names of approvers who have been removed or have ended. They cannot approve.
	Former []string `json:"former,omitempty"`
	// Ended are those of Former who have ended. Unlike the others, their earlier approvals still count.
	Ended []string `json:"ended,omitempty"`
	// Pinned are the members that say that they have pinned the rule, with all versions of the key.
	// They keep to it whatever the log says. It is set only where one key was asked for.
	Pinned []string `json:"pinned,omitempty"`
	// NotPinned are the other members.
	NotPinned []string `json:"not_pinned,omitempty"`
}

// KeyRules are rules, by the names of their keys.
type KeyRules struct {
	Rules []KeyRule `json:"rules"`
	// Next is the After of the next page; empty at the end. Only thousands of rules need several pages.
	Next string `json:"next,omitempty"`
}

// KeyRuleQuery asks for rules.
type KeyRuleQuery struct {
	// Key is the name of one key; empty is all that have a rule.
	Key string `query:"key"`
	// After is the Next of the previous page.
	After string `query:"after"`
}

// KeyRuleRequest opens the ceremony that changes the rule of a key.
type KeyRuleRequest struct {
	CeremonyTerms
	// Key is its name. It need not exist yet.
	Key string `json:"key"`
	// Approvals is how many approvers must sign from then on; 0 removes the rule.
	Approvals int `json:"approvals"`
	// Approvers are names of operators, and of clients with the role "approver"; none is all present operators.
	Approvers []string `json:"approvers,omitempty"`
	// ExcludesAsker keeps an approver's approval of their own request from counting.
	ExcludesAsker bool `json:"excludes_asker,omitempty"`
	// IfChanged opens nothing, and answers with the code "unchanged", if the key already has this rule.
	// Without it such a ceremony voids the key's open requests, as any change does.
	IfChanged bool `json:"if_changed,omitempty"`
}

// KeyUsesRequest opens a ceremony that permits the caller a number of uses of a key until it expires.
type KeyUsesRequest struct {
	CeremonyTerms
	// Key is NAME for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Verb is "sign", "decrypt", "derive" or "mac".
	Verb Verb `json:"verb"`
	// Count is how many different inputs the caller may choose, 1 to 1000.
	Count int `json:"count"`
}
