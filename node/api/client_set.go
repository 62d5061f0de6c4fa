package api

// ClientSetRequest changes the rights of a user, and keeps its limits. The cluster first replaces, then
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
