package api

import "time"

// These headers apply to requests for which a key's approval rule can require approvals: signing,
// decryption, key agreement, computing a MAC, and enabling or deleting the key. Other requests ignore them.
const (
	// HeaderReason is the reason that approvers are shown, percent-encoded as in a URL's path.
	HeaderReason = "X-Custodian-Reason"
	// HeaderExpires is the number of seconds during which approvals can be granted and used, from 60 to 86400.
	// The default is one hour.
	HeaderExpires = "X-Custodian-Expires"
	// HeaderWait is the number of seconds, up to [MaxApprovalWait], that the node waits for approvals before it
	// responds with [CodeUnapproved]. By default, the node does not wait.
	HeaderWait = "X-Custodian-Wait"
)

// MaxApprovalWait is how long one request may wait for approvals.
const MaxApprovalWait = 90 * time.Second

// Pending describes a ceremony that is collecting approvals for a request. Retry the same request once the
// ceremony has enough approvals.
type Pending struct {
	// Ceremony is the ceremony's ID.
	Ceremony string `json:"ceremony"`
	// Approvals is the number of approvals received so far.
	Approvals int `json:"approvals"`
	// Needed is the total number of approvals required.
	Needed int `json:"needed"`
	// SecondsLeft is the time until the ceremony expires.
	SecondsLeft int64 `json:"seconds_left"`
	// WantsMessage is true if the node does not have the message to be signed. To show the message to the
	// approvers, repeat the request with the "message" field.
	WantsMessage bool `json:"wants_message,omitempty"`
}

// KeyRule is an approval rule, which specifies who must approve operations on a key.
type KeyRule struct {
	// Key is the key's name. The key need not exist yet.
	Key string `json:"key"`
	// Number is the rule's sequence number for this key, starting at 1.
	Number uint64 `json:"number"`
	// Approvals is how many approvers must sign.
	Approvals int `json:"approvals"`
	// Approvers lists the people who may approve.
	Approvers []OperatorKey `json:"approvers"`
	// Clients are the names of the approvers who are clients with the role "approver". If there are any,
	// enabling, deleting or exporting the key and changing the rule also require the operators' approval.
	Clients []string `json:"clients,omitempty"`
	// ExcludesAsker is true if an approver's approval of their own request does not count.
	ExcludesAsker bool `json:"excludes_asker,omitempty"`
	// Former are the names of the approvers who have been removed or have expired. They cannot approve.
	Former []string `json:"former,omitempty"`
	// Ended are the entries of Former who have expired. Unlike those of removed approvers, their existing
	// approvals still count.
	Ended []string `json:"ended,omitempty"`
	// Pinned are the members that report having pinned (verified and stored locally) the rule and all versions
	// of the key. They enforce the rule regardless of the log. Pinned is set only if a single key was
	// requested.
	Pinned []string `json:"pinned,omitempty"`
	// NotPinned are the other members.
	NotPinned []string `json:"not_pinned,omitempty"`
}

// KeyRules is a page of approval rules, sorted by key name.
type KeyRules struct {
	Rules []KeyRule `json:"rules"`
	// Next is the value of After for the next page, or empty on the last page. A page can hold thousands of rules.
	Next string `json:"next,omitempty"`
}

// KeyRuleQuery selects approval rules.
type KeyRuleQuery struct {
	// Key is the name of one key. Empty selects all keys that have a rule. A client with the approver role sees only
	// the rules that name it.
	Key string `query:"key"`
	// After is the value of Next from the previous page.
	After string `query:"after"`
}

// KeyRuleRequest opens the ceremony that changes the rule of a key.
type KeyRuleRequest struct {
	CeremonyTerms
	// Key is the key's name. The key need not exist yet.
	Key string `json:"key"`
	// Approvals is the number of approvers who must sign under the new rule. Zero removes the rule.
	Approvals int `json:"approvals"`
	// Approvers are names of operators and of clients with the role "approver". Empty means all current operators.
	Approvers []string `json:"approvers,omitempty"`
	// ExcludesAsker prevents an approver's approval of their own request from counting.
	ExcludesAsker bool `json:"excludes_asker,omitempty"`
	// IfChanged makes the request fail with the code "unchanged", without opening a ceremony, if the key
	// already has this rule. Without IfChanged, setting the same rule again invalidates the key's open requests,
	// as a real change does.
	IfChanged bool `json:"if_changed,omitempty"`
}

// KeyUsesRequest opens a ceremony that approves a number of key operations in advance. The caller may
// perform them until the ceremony expires.
type KeyUsesRequest struct {
	CeremonyTerms
	// Key is NAME for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Verb is "sign", "decrypt", "derive" or "mac".
	Verb Verb `json:"verb"`
	// Count is the number of distinct inputs that the caller may submit, from 1 to 1000.
	Count int `json:"count"`
}
