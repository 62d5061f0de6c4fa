package api

import "time"

// CeremonyTerms are what the caller that opens a ceremony may say about it.
type CeremonyTerms struct {
	// Reason that is recorded, up to 1024 bytes.
	Reason string `json:"reason,omitempty"`
	// ExpiresSeconds is how long the ceremony may take, 60 to 86400; 0 is 3600.
	ExpiresSeconds int64 `json:"expires_seconds,omitempty"`
}

// Ceremony states.
const (
	CeremonyOpen     = "open"     // waits for approvals
	CeremonyApproved = "approved" // shares may move, or the wrapped key may be fetched
	CeremonyDone     = "done"     // ended in success, or unproven (a drill may still prove it)
	CeremonyFailed   = "failed"   // ended without success: failed, denied, lost, expired, void
)

// Ceremony is a recorded act that operators approve by signing its exact bytes.
type Ceremony struct {
	// ID of the ceremony.
	ID string `json:"id"`
	// Kind is "create", "provision", "reshare", "govern", "drill", "escrow", "export",
	// "key-export", "key-import", "key-use", "key-rule", "key-policy", "change" or "rewrap".
	Kind string `json:"kind"`
	// Key is the name of the key that it is about, if any.
	Key string `json:"key,omitempty"`
	// Action is what a key-use permits: "sign", "decrypt", "derive", "mac", "enable" or "delete". For a
	// change under dual control, and a reshare that replaces or retires a DKEK, it is a few words, such as "add client ci".
	Action string `json:"action,omitempty"`
	// ReplacesDKEK is true for the reshare that begins a rekey.
	ReplacesDKEK bool `json:"replaces_dkek,omitempty"`
	// State is "open", "approved", "done" or "failed".
	State string `json:"state"`
	// Outcome says how it ended: "success", "unproven", "failed", "denied",
	// "lost", "expired", "void".
	Outcome string `json:"outcome,omitempty"`
	// Detail says more about the outcome.
	Detail string `json:"detail,omitempty"`
	// Reason that was given.
	Reason string `json:"reason,omitempty"`
	// AskedBy is who asked for it. It is left out if a node opened it by itself.
	AskedBy *Asker `json:"asked_by,omitempty"`
	// OpenedBy is the node that opened it, by name.
	OpenedBy string `json:"opened_by"`
	// OpenedAt and ExpiresAt by the log's time.
	OpenedAt  time.Time `json:"opened_at"`
	ExpiresAt time.Time `json:"expires_at"`
	// EndedAt by the log's time; left out while it is open.
	EndedAt *time.Time `json:"ended_at,omitempty"`
	// Open is the exact bytes that operators sign. Read what you sign from these bytes, never
	// from the other fields.
	Open []byte `json:"open"`
	// TakesPrehashed says that an Ed25519 key may sign a hash of Open: see "Signed statements" in docs/format.md.
	TakesPrehashed bool `json:"takes_prehashed,omitempty"`
	// Needed is how many approvals the ceremony needs; 0 for a successor reshare.
	Needed int `json:"needed"`
	// Approvals that it has so far.
	Approvals []Approval `json:"approvals"`
	// Denials that it has so far.
	Denials []Denial `json:"denials,omitempty"`
	// Progress of the step that runs now.
	Progress *Progress `json:"progress,omitempty"`
	// Waiting are the nodes that cannot do their part now, and why.
	Waiting []CeremonyWait `json:"waiting,omitempty"`
	// Warnings say what is unwise about it, and what would be lost, while it waits for approvals. Show them to each
	// approver. They are not signed.
	Warnings []string `json:"warnings,omitempty"`
	// WarningCauses maps some of Warnings to a code for programs: "escrow_due".
	WarningCauses map[string]Cause `json:"warning_causes,omitzero"`
	// Successor is the ID of the reshare that followed a provision.
	Successor string `json:"successor,omitempty"`
	// Revision grows with every change. Pass it as After to wait for the next change.
	Revision uint64 `json:"revision"`
	// AuditPending is set in the answer to a change that was made although a required audit sink
	// fails. The sink gets the record when it works again.
	AuditPending bool `json:"audit_pending,omitempty"`
}

// Asker is who asked for a ceremony.
type Asker struct {
	// Name is empty for a client or node that has been removed.
	Name string `json:"name,omitempty"`
	// Role is "operator", "client", or "node" for the program that embeds one. It is empty if Name is.
	Role string `json:"role,omitempty"`
	// Fingerprint of the asker's key.
	Fingerprint string `json:"fingerprint"`
}

// Denial is the objection of an operator or approver.
type Denial struct {
	// Name of the one who denied.
	Name string `json:"name"`
	// Fingerprint of their key.
	Fingerprint string `json:"fingerprint"`
	// Reason that they gave. It is not signed. Before command version 8 only the ceremony's detail has it.
	Reason string `json:"reason,omitempty"`
}

// CeremonyWait says why a node cannot do its part of a ceremony. It tries again by itself.
type CeremonyWait struct {
	// Node is its name.
	Node string `json:"node"`
	// Why it cannot, and what to do.
	Why string `json:"why"`
}

// Approval is an operator's signature.
type Approval struct {
	// Operator is the fingerprint of the operator's key.
	Operator string `json:"operator"`
	// Name of the operator.
	Name string `json:"name"`
	// Signature over the Open.
	Signature []byte `json:"signature"`
	// At by the log's time.
	At time.Time `json:"at"`
}

// Progress says how much of the running step is done.
type Progress struct {
	// Step in words: "gathering shares", "restoring keys".
	Step string `json:"step"`
	// Done of Total; Total is 0 where it is not known.
	Done  int `json:"done"`
	Total int `json:"total"`
}

// Ceremonies is a list of ceremonies, newest first, without Open bytes.
type Ceremonies struct {
	Ceremonies []Ceremony `json:"ceremonies"`
	// Newest is the place in the log of the first of them. Pass it as After to wait for a newer one.
	Newest uint64 `json:"newest,omitempty"`
	// More is set if older ones are left out, because of the limit or the size of the answer.
	More bool `json:"more,omitempty"`
}

// CeremonyListQuery asks for ceremonies.
type CeremonyListQuery struct {
	// Open leaves out ceremonies that have ended.
	Open bool `query:"open"`
	// Limit is the most ceremonies of the answer, up to 1000; 0 is 100.
	Limit int `query:"limit"`
	// Mine leaves out all but the ceremonies that lack an approval which the caller can give.
	Mine bool `query:"mine"`
	// After delays the answer until its newest is greater, or WaitSeconds have passed.
	After uint64 `query:"after"`
	// WaitSeconds is at most 30. With it, a node that no majority answers refuses.
	WaitSeconds int `query:"wait"`
}

// CeremonyQuery asks for one ceremony.
type CeremonyQuery struct {
	// ID is the ceremony's ID or a unique prefix of it.
	ID string `query:"id"`
	// After delays the answer until the revision is greater, or WaitSeconds have passed.
	After uint64 `query:"after"`
	// WaitSeconds is at most 30.
	WaitSeconds int `query:"wait"`
}

// CeremonySignRequest approves or denies a ceremony.
type CeremonySignRequest struct {
	// ID of the ceremony, in full.
	ID string `json:"id"`
	// Operator is the fingerprint of the signing key.
	Operator string `json:"operator"`
	// Signature over the exact Open bytes, in the domain of an approval or of
	// a denial.
	Signature []byte `json:"signature"`
	// Reason of a denial, up to 1024 bytes. The one who asked is told. An approval has none.
	Reason string `json:"reason,omitempty"`
}
