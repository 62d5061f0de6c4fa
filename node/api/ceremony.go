package api

import "time"

// CeremonyTerms are the options that are common to requests that open a ceremony.
type CeremonyTerms struct {
	// Reason is recorded with the ceremony, and can be up to 1024 bytes long.
	Reason string `json:"reason,omitempty"`
	// ExpiresSeconds is the lifetime of the ceremony, from 60 to 86400. Zero means 3600.
	ExpiresSeconds int64 `json:"expires_seconds,omitempty"`
	// NotLost lists the serial numbers of up to 32 devices that may receive the DKEK although they are recorded as
	// lost. The approvers sign it. It requires command version 15.
	NotLost []string `json:"not_lost,omitempty"`
	// PlanStep is the step of a plan for which the ceremony is opened. It requires command version 15.
	PlanStep StepRef `json:"plan_step,omitzero"`
}

// StepRef identifies a step of a plan.
type StepRef struct {
	// Plan is the plan's full ID.
	Plan string `json:"plan"`
	// Number is the position of the step, counted from 1.
	Number int `json:"number"`
}

// Ceremony states.
const (
	CeremonyOpen     = "open"     // waiting for approvals
	CeremonyApproved = "approved" // shares may be released, or the wrapped key may be fetched
	CeremonyDone     = "done"     // ended with the outcome "success" or "unproven"; see Ceremony.Outcome
	CeremonyFailed   = "failed"   // ended with any other outcome
)

// Ceremony is a recorded operation that operators approve by signing the exact bytes of its request.
type Ceremony struct {
	// ID identifies the ceremony.
	ID string `json:"id"`
	// Kind is "create", "provision", "reshare", "govern", "drill", "escrow", "export",
	// "key-export", "key-import", "key-use", "key-rule", "key-policy", "change" or "rewrap".
	Kind string `json:"kind"`
	// Key is the name of the key that the ceremony concerns, if any.
	Key string `json:"key,omitempty"`
	// Action is what a key-use ceremony permits: "sign", "decrypt", "derive", "mac", "enable" or "delete". For a
	// change under dual control, or a reshare that replaces or retires a DKEK, it is a short description such as
	// "add client ci".
	Action string `json:"action,omitempty"`
	// ReplacesDKEK is true for the reshare that begins a rekey.
	ReplacesDKEK bool `json:"replaces_dkek,omitempty"`
	// State is "open", "approved", "done" or "failed".
	State string `json:"state"`
	// Outcome is how the ceremony ended: "success", "unproven", "failed", "denied", "lost", "expired" or "void".
	// "unproven" means that a reshare delivered all shares, but a drill has yet to prove them. "lost" means that a node
	// lost a secret that it had only in memory, for example by restarting. "void" means that another change, such as
	// a change of operators, invalidated the ceremony.
	Outcome string `json:"outcome,omitempty"`
	// Detail explains the outcome.
	Detail string `json:"detail,omitempty"`
	// Reason is the reason that was specified when the ceremony was opened.
	Reason string `json:"reason,omitempty"`
	// Format is the format of the ceremony request: 2 if it was opened at command version 15 or later, otherwise 1.
	Format int `json:"format,omitempty"`
	// NotLost and PlanStep are as specified when the ceremony was opened. Only format 2 has them.
	NotLost  []string `json:"not_lost,omitempty"`
	PlanStep StepRef  `json:"plan_step,omitzero"`
	// AskedBy is the requester. It is omitted if a node initiated the ceremony itself.
	AskedBy *Asker `json:"asked_by,omitempty"`
	// OpenedBy is the name of the node that opened the ceremony.
	OpenedBy string `json:"opened_by"`
	// OpenedAt and ExpiresAt are when the ceremony was opened and when it expires, in log time.
	OpenedAt  time.Time `json:"opened_at"`
	ExpiresAt time.Time `json:"expires_at"`
	// EndedAt is the log time at which the ceremony ended. It is omitted until then.
	EndedAt *time.Time `json:"ended_at,omitempty"`
	// Open is the ceremony request: the exact bytes that operators sign. Decide whether to sign from
	// these bytes, never from the other fields.
	Open []byte `json:"open"`
	// TakesPrehashed is true if an Ed25519 key may sign a hash of Open. See "Signed statements" in docs/format.md.
	TakesPrehashed bool `json:"takes_prehashed,omitempty"`
	// Needed is the number of required approvals. It is 0 for a reshare that was approved together with a preceding
	// provision (see Successor).
	Needed int `json:"needed"`
	// Approvals are the approvals received so far.
	Approvals []Approval `json:"approvals"`
	// Denials are the denials received so far.
	Denials []Denial `json:"denials,omitempty"`
	// Progress describes the running step.
	Progress *Progress `json:"progress,omitempty"`
	// Waiting are the nodes that cannot do their part now, and why.
	Waiting []CeremonyWait `json:"waiting,omitempty"`
	// NeedsDKEK is true if a node may be waiting for operators to supply the DKEK. See DKEKNeeds.
	NeedsDKEK bool `json:"needs_dkek,omitempty"`
	// Warnings describe the risks and possible losses while the ceremony is waiting for approvals. Show them to each
	// approver. They are not signed.
	Warnings []string `json:"warnings,omitempty"`
	// WarningCauses maps some of the Warnings to a machine-readable cause, such as "escrow_due".
	WarningCauses map[string]Cause `json:"warning_causes,omitzero"`
	// Successor is the ID of the reshare that followed this provision, typically to make the provisioned node a
	// holder. The provision's approvals also cover that reshare.
	Successor string `json:"successor,omitempty"`
	// Revision increases with every approval, denial and recorded step, and when the ceremony ends. Pass it as After to
	// wait for the next such change. Waiting, Warnings and the details of Progress can change without it.
	Revision uint64 `json:"revision"`
	// AuditPending is true in the response to a change that was made although a required audit sink (a destination for
	// audit records whose failure normally blocks changes) is failing. The sink receives the record when it recovers.
	AuditPending bool `json:"audit_pending,omitempty"`
}

// Asker is the requester of a ceremony.
type Asker struct {
	// Name is empty for a client or node that has been removed.
	Name string `json:"name,omitempty"`
	// Role is "operator", "client", or "node" for a program that embeds a node. It is empty if Name is empty.
	Role string `json:"role,omitempty"`
	// Fingerprint identifies the requester's key.
	Fingerprint string `json:"fingerprint"`
}

// Denial is the objection of an operator or approver.
type Denial struct {
	// Name is the name of the operator or approver.
	Name string `json:"name"`
	// Fingerprint identifies the key that signed the denial.
	Fingerprint string `json:"fingerprint"`
	// Reason explains the denial, and is not signed. Before command version 8, it is only in the ceremony's Detail.
	Reason string `json:"reason,omitempty"`
}

// CeremonyWait explains why a node cannot do its part of a ceremony. The node retries automatically.
type CeremonyWait struct {
	// Node is the node's name.
	Node string `json:"node"`
	// Why describes the problem and its remedy.
	Why string `json:"why"`
}

// Approval is an operator's signature.
type Approval struct {
	// Operator is the fingerprint of the operator's key.
	Operator string `json:"operator"`
	// Name is the operator's name.
	Name string `json:"name"`
	// Signature is the signature over the ceremony request (Open).
	Signature []byte `json:"signature"`
	// At is the log time of the approval, or the zero time if its audit record is not found.
	At time.Time `json:"at"`
}

// Progress reports how much of the running step is complete.
type Progress struct {
	// Step describes the step, for example as "gathering shares" or "restoring keys".
	Step string `json:"step"`
	// Done is the number of completed items out of Total. Total is 0 if it is unknown.
	Done  int `json:"done"`
	Total int `json:"total"`
}

// Ceremonies is a list of ceremonies, newest first. Their ceremony requests (the Open fields) are empty.
type Ceremonies struct {
	Ceremonies []Ceremony `json:"ceremonies"`
	// Newest is the log index of the first ceremony in the list. Pass it as After to wait for a newer ceremony.
	Newest uint64 `json:"newest,omitempty"`
	// More is true if older ceremonies are omitted because of the limit or the size of the response.
	More bool `json:"more,omitempty"`
}

// CeremonyListQuery requests a list of ceremonies.
type CeremonyListQuery struct {
	// Open excludes ceremonies that have ended.
	Open bool `query:"open"`
	// Limit is the maximum number of ceremonies, up to 1000. Zero means 100.
	Limit int `query:"limit"`
	// Mine selects the ceremonies that still need an approval which the caller can provide.
	Mine bool `query:"mine"`
	// After delays the response until its Newest field exceeds this value, or WaitSeconds have passed.
	After uint64 `query:"after"`
	// WaitSeconds is the maximum delay, up to 30. If it is set, a node without a quorum rejects the request.
	WaitSeconds int `query:"wait"`
}

// CeremonyQuery requests one ceremony.
type CeremonyQuery struct {
	// ID is the ceremony's ID or a unique prefix of it.
	ID string `query:"id"`
	// After delays the response until the ceremony's Revision exceeds this value, or WaitSeconds have passed.
	After uint64 `query:"after"`
	// WaitSeconds is the maximum delay, up to 30.
	WaitSeconds int `query:"wait"`
}

// CeremonySignRequest approves or denies a ceremony.
type CeremonySignRequest struct {
	// ID is the full ID of the ceremony.
	ID string `json:"id"`
	// Operator is the fingerprint of the signing key.
	Operator string `json:"operator"`
	// Signature covers the ceremony request (Open). Approvals and denials use different signature domains, so that
	// neither can be passed off as the other.
	Signature []byte `json:"signature"`
	// Reason explains a denial to the requester, in up to 1024 bytes. An approval has no reason.
	Reason string `json:"reason,omitempty"`
}
