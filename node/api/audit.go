package api

import (
	"time"

	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// AuditRecord is one accepted change. Signatures and decryptions are in each node's own log
// instead.
type AuditRecord struct {
	// Seq counts records from 1.
	Seq uint64 `json:"seq"`
	// Index in the log.
	Index uint64 `json:"index"`
	// At by the log's time.
	At time.Time `json:"at"`
	// Actor is the caller's fingerprint; empty where the node acted by itself.
	Actor string `json:"actor,omitempty"`
	// ActorName is the actor's name at that time, from Detail. It is empty before command version 8.
	ActorName string `json:"actor_name,omitempty"`
	// Node that proposed it, by ID.
	Node string `json:"node"`
	// Action, as "key.create".
	Action string `json:"action"`
	// Target of the action: a key's name, a node's ID.
	Target string `json:"target,omitempty"`
	// Detail is a text for people. From command version 8 on facts follow, each as a tab and name=value.
	// A value that begins with a quotation mark is a JSON string.
	Detail string `json:"detail,omitempty"`
	// Hash of the chain up to here, 64 hexadecimal digits.
	Hash string `json:"hash"`
}

// AuditFact is one thing that a record says about its subject. A name can occur several times.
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

// AuditGap is a run of records that a node does not have.
type AuditGap struct {
	// First is the Seq of the first one.
	First uint64 `json:"first"`
	// Last is the Seq of the last one.
	Last uint64 `json:"last"`
}

// Audit is a page of audit records, oldest first unless the query has Newest. A node searches only so many
// records for one request, so a page can be short or empty although Next is not 0.
type Audit struct {
	Records []AuditRecord `json:"records"`
	// Next is the After of the next page, or with Newest its Before; 0 at the end.
	Next uint64 `json:"next,omitempty"`
	// Head is the hash of the newest record.
	Head string `json:"head"`
	// Missing are the records that the node would have searched for this page, but does not have.
	Missing []AuditGap `json:"missing,omitempty"`
}

// AuditQuery asks for a page of audit records. A record must pass all filters. A node of 0.2.0 or older
// knows only After and Limit, and refuses the others with bad_request.
type AuditQuery struct {
	// After is the Seq of the last record of the page before.
	After uint64 `query:"after"`
	// Limit is the most records of the page, up to 1000; 0 is 100.
	Limit int `query:"limit"`
	// Newest asks for the newest records first.
	Newest bool `query:"newest"`
	// Before leaves out the record with this Seq and all later ones; 0 leaves out none.
	Before uint64 `query:"before"`
	// Since leaves out the records before this time, in RFC 3339.
	Since string `query:"since"`
	// Until leaves out the records from this time on, in RFC 3339.
	Until string `query:"until"`
	// Actor is a name, or at least 8 digits of a fingerprint. It also finds the opening of a ceremony that
	// the actor asked for.
	Actor string `query:"actor"`
	// Key is the name of a key. It also finds the ceremonies about that key.
	Key string `query:"key"`
	// Kind is an action such as "key.create", or its first words such as "key". Commas separate several.
	Kind string `query:"kind"`
}
