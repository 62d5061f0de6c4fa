package api

// PrivateImportRequest opens the ceremony that imports private keys which are not wrapped under the
// DKEK. It has no secret. This takes command version 9.
type PrivateImportRequest struct {
	// Name of the key. If there is none, it is made. Otherwise its oldest version must have been
	// imported, and the request has no usage, labels, copies, clients or legacy.
	Name string `json:"name"`
	// Type of all the keys.
	Type string `json:"type"`
	// Keys are up to 100 versions, ascending.
	Keys []ImportedKey `json:"keys"`
	// Node gets the keys: its name or ID. Empty chooses one, with a software device if there is one.
	Node string `json:"node,omitempty"`
	// Usage restricts the key; empty is the default for a new key of its type.
	Usage []Verb `json:"usage,omitempty"`
	// Labels for people and filters.
	Labels map[string]string `json:"labels,omitempty"`
	// Copies is how many devices must hold the key before it is acknowledged; 0 is the
	// cluster's policy.
	Copies int `json:"copies,omitempty"`
	// Clients are the fingerprints that alone may use it; empty is every client whose role
	// allows it.
	Clients []string `json:"clients,omitempty"`
	// Legacy permits weak types, SHA-1 and MD5.
	Legacy bool `json:"legacy,omitempty"`
	CeremonyTerms
}

// ImportedKey names one key of an import.
type ImportedKey struct {
	// Version is the number that it gets, which must be free.
	Version uint32 `json:"version"`
	// Source identifies the key, in hexadecimal: see "Private keys of an import" in docs/format.md.
	Source string `json:"source"`
}

// PrivateKeysRequest sends the keys of an import to the node that imports them.
type PrivateKeysRequest struct {
	// Ceremony is the import's ID, in full.
	Ceremony string `json:"ceremony"`
	// Sealed has the keys, encrypted to the recipient that the ceremony names.
	Sealed []byte `json:"sealed"`
}
