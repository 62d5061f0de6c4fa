package api

import "time"

// ClientSetRequest changes the rights of a user, and keeps its other limits. The cluster first replaces, then
// removes, then adds. One prefix and one verb must be left.
type ClientSetRequest struct {
	// Client is a name or a fingerprint.
	Client string `json:"client"`
	// Prefixes replace all its prefixes; none keeps them. "" is every key.
	Prefixes []string `json:"prefixes,omitempty"`
	// Verbs replace all its verbs; none keeps them.
	Verbs []Verb `json:"verbs,omitempty"`
	// AddPrefixes are prefixes that it gets.
	AddPrefixes []string `json:"add_prefixes,omitempty"`
	// AddVerbs are verbs that it gets.
	AddVerbs []Verb `json:"add_verbs,omitempty"`
	// RemovePrefixes are prefixes that it loses. It must have each of them.
	RemovePrefixes []string `json:"remove_prefixes,omitempty"`
	// RemoveVerbs are verbs that it loses.
	RemoveVerbs []Verb `json:"remove_verbs,omitempty"`
	// Limits are set in the same step. Each replaces the limit with the same Keys, or removes it if it has no count
	// and no hours. They need command version 11.
	Limits []Limit `json:"limits,omitempty"`
	// EndsAt moves the end of a client of any role, also of one that has ended. It needs command version 11.
	EndsAt *time.Time `json:"ends_at,omitempty"`
	// ValidForSeconds, in place of EndsAt, counts from when the change is made, which is after any approvals.
	ValidForSeconds int64 `json:"valid_for_seconds,omitempty"`
	// Forever, in place of both, removes the end.
	Forever bool `json:"forever,omitempty"`
}

// ClientChange is a client before and after a change of its rights.
type ClientChange struct {
	// Before is the client when the request arrived. For a repeated request it has the change already.
	Before Client `json:"before"`
	// After is the client now.
	After Client `json:"after"`
	// AuditPending is set if rights were taken away although a required audit sink fails.
	AuditPending bool `json:"audit_pending,omitempty"`
}
