package api

import (
	"time"

	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// AuditRecord describes one accepted change. Key operations, such as signing and decryption, are
// recorded in each node's own log instead.
type AuditRecord struct {
	// Seq is the sequence number of the record, starting at 1.
	Seq uint64 `json:"seq"`
	// Index is the log index of the change.
	Index uint64 `json:"index"`
	// At is the log time of the change.
	At time.Time `json:"at"`
	// Actor is the caller's fingerprint. It is empty if the node initiated the change itself.
	Actor string `json:"actor,omitempty"`
	// ActorName is the actor's name at that time, from Detail. It is empty in records from before command version 8.
	ActorName string `json:"actor_name,omitempty"`
	// Node is the ID of the node that proposed the change.
	Node string `json:"node"`
	// Action is the kind of change, such as "key.create".
	Action string `json:"action"`
	// Target identifies what was changed, for example by a key name or a node ID.
	Target string `json:"target,omitempty"`
	// Detail is a human-readable description. In records from command version 8 on, it is followed by facts, each
	// written as a tab and name=value. A value that begins with a quotation mark is a JSON string.
	Detail string `json:"detail,omitempty"`
	// Hash covers this record and the previous record's hash, so the records form a chain. It has 64 hexadecimal
	// digits.
	Hash string `json:"hash"`
}

// AuditFact is a name-value pair that describes the subject of an audit record. A name can occur several times.
type AuditFact struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// Subject splits Detail into its text and its facts.
func (r AuditRecord) Subject() (text string, facts []AuditFact) {
	text, found := subject.Parse(r.Detail)
	for _, f := range found {
		facts = append(facts, AuditFact(f))
	}
	return text, facts
}

// AuditGap is a range of consecutive records that a node does not have.
type AuditGap struct {
	// First is the Seq of the first missing record.
	First uint64 `json:"first"`
	// Last is the Seq of the last missing record.
	Last uint64 `json:"last"`
}

// Audit is a page of audit records, oldest first unless the query sets Newest. A node searches a limited number of
// records per request, so a page can be short or empty although Next is not 0.
type Audit struct {
	Records []AuditRecord `json:"records"`
	// Next is the cursor of the next page, or 0 on the last page. Pass it as After, or as Before if Newest is set.
	Next uint64 `json:"next,omitempty"`
	// Head is the hash of the newest record.
	Head string `json:"head"`
	// Missing are the records that the node would have searched for this page, but does not have.
	Missing []AuditGap `json:"missing,omitempty"`
}

// AuditQuery requests a page of the audit records that match all filters.
type AuditQuery struct {
	// After is the Seq of the last record on the previous page.
	After uint64 `query:"after"`
	// Limit is the maximum number of records, up to 1000. Zero means 100.
	Limit int `query:"limit"`
	// Newest returns the newest records first.
	Newest bool `query:"newest"`
	// Before, if not 0, excludes the record with this Seq and all later records.
	Before uint64 `query:"before"`
	// Since excludes the records before this RFC 3339 time.
	Since string `query:"since"`
	// Until excludes the records at or after this RFC 3339 time.
	Until string `query:"until"`
	// Actor is a name, or at least 8 digits of a fingerprint. It also matches the opening of a ceremony that
	// the actor requested.
	Actor string `query:"actor"`
	// Key is the name of a key. It also matches the ceremonies that concern the key.
	Key string `query:"key"`
	// Kind is a comma-separated list of actions, such as "key.create", or of their first words, such as "key".
	Kind string `query:"kind"`
}
